"""Read one rank's part of a checkpoint. Each file is verified before it is decoded.

PyTorch's `.metadata` file is a pickle, and is never opened here.
"""

from __future__ import annotations

import contextlib
import copy
import json
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from keepstep.checkpoint import layout
from keepstep.checkpoint.manifest import (
    CheckpointError,
    DamagedError,
    IncompatibleError,
    read_manifest,
    read_verified,
)

if TYPE_CHECKING:
    from torch import Tensor

    from keepstep.checkpoint.data_files import Range
    from keepstep.checkpoint.pieces import ShardPosition


class SavedTensorSpec(NamedTuple):
    """A saved tensor's dtype name, such as "float32", and the shape of the rank's shard."""

    dtype: str
    shape: tuple[int, ...]


class PartReader:
    """The part of `rank` in the checkpoint at `path`. It holds one data file in memory at a time.

    With `world_size=None` any size is accepted, and a rank that has no part gets the highest rank's.

    Attributes:
        specs: The dtype name and local shape of each tensor.

    Raises:
        DamagedError: From any method, if a file is missing or corrupt.
        IncompatibleError: If the checkpoint has a newer format, another world size or another mode.
    """

    def __init__(self, path: Path, rank: int, *, world_size: int | None, mode: str) -> None:
        self.path = path
        self.manifest = manifest = read_manifest(path)
        self.step, self.lineage = manifest.step, manifest.lineage
        if world_size not in (None, manifest.world_size):
            raise IncompatibleError(
                f"{path} was saved by {manifest.world_size} ranks, but this job has {world_size}. Run with "
                f"{manifest.world_size} ranks to resume. {self.how_to_load}"
            )
        if manifest.mode != mode:
            raise IncompatibleError(
                f"{path} was saved in {manifest.mode} mode, but this job runs in {mode} mode. {self.how_to_load}"
            )
        self._open(min(rank, manifest.world_size - 1) if world_size is None else rank)

    def _open(self, rank: int) -> None:
        self.rank = rank
        self._cached: tuple[str, bytes, list[Range]] | None = None
        self._state: bytes | None = None
        with self._decoding(layout.index_file(rank)):
            index = json.loads(read_verified(self.path, layout.index_file(rank), self.manifest.files))
            self.info: dict[str, Any] = index["info"]
            self._blobs: dict[str, Range] = index["blobs"]
            self._tensors: dict[str, dict[str, Any]] = index["tensors"]
            self.specs = {
                name: SavedTensorSpec(entry["dtype"], tuple(entry["shape"]))
                for name, entry in self._tensors.items()
            }

    def part_of(self, rank: int) -> PartReader:
        """Return a reader for another rank's part, without reading the manifest again."""
        other = copy.copy(self)
        other._open(rank)
        return other

    def release(self) -> None:
        """Free the files that are held in memory."""
        self._cached = self._state = None

    @property
    def how_to_load(self) -> str:
        """Advice for a job that cannot resume from this checkpoint."""
        return (
            "To start a new run from its weights, use another --checkpoint-dir and load them in the script with "
            f"torch.distributed.checkpoint.load(state_dict, checkpoint_id={str(self.path)!r}), or get safetensors "
            "from `keepstep checkpoint export`."
        )

    def blob(self, name: str) -> bytes:
        """Return one of the part's blobs."""
        file = layout.state_file(self.rank)
        with self._decoding(file):
            if self._state is None:
                self._state = read_verified(self.path, file, self.manifest.files)
            offset, length = self._blobs[name]
            return self._state[offset : offset + length]

    def position(self, name: str) -> ShardPosition | None:
        """Return where a tensor lies in its whole tensor, or None if it was not saved as a shard."""
        from keepstep.checkpoint.pieces import ShardPosition

        found = self._tensors[name]["position"]
        return found and ShardPosition(tuple(found["size"]), tuple(found["offsets"]), found["mesh"])

    def digest(self, name: str) -> str:
        """Return the hash of a tensor's dtype, shape and content."""
        with self._decoding(layout.index_file(self.rank)):
            return self._tensors[name]["digest"]

    def blocks(self) -> Iterator[tuple[str, tuple[slice, ...], Tensor]]:
        """Yield every tensor with its name and the indices that it fills, which are all."""
        return ((name, (), tensor) for name, tensor in self.tensors())

    def tensors(self, names: Iterable[str] | None = None) -> Iterator[tuple[str, Tensor]]:
        """Yield the named tensors (default: all) with their names, reading each file once."""
        for name in sorted(
            self._tensors if names is None else names, key=lambda name: self._tensors[name]["file"]
        ):
            yield name, self.tensor(name)
        self._cached = None

    def tensor(self, name: str) -> Tensor:
        """Return a tensor in contiguous host memory. Raises KeyError if the part has none of this name."""
        from keepstep.checkpoint import data_files  # transparent mode reads blobs before torch is imported

        entry = self._tensors[name]
        file = entry["file"]
        with self._decoding(file):
            if self._cached is None or self._cached[0] != file:
                self._cached = None
                data = read_verified(self.path, file, self.manifest.files)
                self._cached = (file, data, data_files.table_of(data))
            _, data, table = self._cached
            tensor = data_files.decode_tensor(data, table[entry["item"]])
            if (str(tensor.dtype).removeprefix("torch."), tuple(tensor.shape)) != self.specs[name]:
                raise ValueError(f"{name} has another shape or dtype than the index states")
        return tensor

    @contextlib.contextmanager
    def _decoding(self, file: str) -> Iterator[None]:
        try:
            yield
        except CheckpointError:
            raise
        except (ValueError, LookupError, TypeError, AttributeError, struct.error) as error:
            raise DamagedError(f"{self.path / file} is malformed: {type(error).__name__}: {error}") from None
