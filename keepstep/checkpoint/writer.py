"""Write one rank's part of a checkpoint. Ranks coordinate only through the file system."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import itertools
import json
import os
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from keepstep.checkpoint import data_files, layout
from keepstep.checkpoint.export import Export
from keepstep.checkpoint.manifest import CheckpointError, CheckpointManifest, FileSum
from keepstep.checkpoint.pieces import Piece, has_nan, on_host
from keepstep.system import private_files

FILE_BYTES = 256 << 20  # a data file is larger only if it holds a single tensor

Buffer = bytes | bytearray | memoryview
_SHARED = ("step", "lineage", "world_size", "mode")
_ENTRY_KEYS = frozenset({"file", "item", "digest", "dtype", "shape", "paths", "position"})


def complete_if_last(path: Path, world_size: int, own_rank: int) -> None:
    """Complete the checkpoint if every rank's index exists and no other rank is completing it.

    Every rank calls this after writing its own index, so at least one of them sees them all. The claim only
    saves work: ranks that both get it write equal files.

    Raises:
        OSError, CheckpointError: If the checkpoint cannot be completed.
    """
    if not set(os.listdir(path)).issuperset(map(layout.index_file, range(world_size))):
        return
    if not layout.claim(path / layout.DCP_METADATA_CLAIM):
        return
    export = Export()
    shared: dict[str, Any] = {}
    files: dict[str, FileSum] = {}
    ranges: dict[str, array[int]] = {}  # a large job has millions
    needed: set[str] = set()
    any_has_nan = False
    for rank in range(world_size):
        data = (path / layout.index_file(rank)).read_bytes()
        index = json.loads(data, object_hook=functools.partial(_export_entry, export, rank))
        for key in _SHARED:
            if shared.setdefault(key, index[key]) != index[key]:
                raise CheckpointError(f"rank {rank} saved {key} {index[key]}, but rank 0 saved {shared[key]}")
        files[layout.index_file(rank)] = _sum_of(data)
        for name, written in index["written"].items():
            checksum = FileSum(written["bytes"], written["sha256"])
            if files.setdefault(name, checksum) != checksum:
                raise CheckpointError(f"rank {rank} and another wrote different bytes to {path / name}")
            ranges[name] = array("Q", itertools.chain.from_iterable(written.get("ranges", ())))
        needed.update(index["tensors"].values())
        any_has_nan |= index["has_nan"]
    if missing := sorted(needed - files.keys()):
        raise CheckpointError(f"no rank finished writing {path / missing[0]}")
    export.write(path, ranges, own_rank)
    files[layout.DCP_METADATA] = _sum_of((path / layout.DCP_METADATA).read_bytes())
    sums = "".join(f"{file.sha256}  {name}\n" for name, file in sorted(files.items()))
    layout.write_atomically(path / layout.SUMS, sums.encode())
    draft = CheckpointManifest(
        torch=str(torch.__version__), files=dict(sorted(files.items())), has_nan=any_has_nan, **shared
    )
    layout.write_atomically(path / layout.DRAFT, draft.encode())
    layout.sync(path)


def _export_entry(export: Export, rank: int, parsed: dict[str, Any]) -> object:
    """Export a tensor's entry as soon as it is parsed, and keep only its file's name.

    Keeping each index's entries would start a full garbage collection of the training process every few ranks.
    """
    if parsed.keys() >= _ENTRY_KEYS and isinstance(parsed["item"], int):
        export.add(rank, [parsed])
        return parsed["file"]
    return parsed


def _sum_of(data: bytes) -> FileSum:
    return FileSum(len(data), hashlib.sha256(data).hexdigest())


@dataclass(frozen=True, slots=True)
class CheckpointPart:
    """Everything that one rank needs to resume.

    Attributes:
        blobs: State other than tensors, by name. A sequence of buffers is concatenated.
        info: JSON values that describe the part.
        files: The names and contents of further files. Each is written before the next is requested.
    """

    rank: int
    world_size: int
    step: int
    lineage: str
    mode: str
    pieces: Sequence[Piece]
    blobs: Mapping[str, Buffer | Sequence[Buffer]] = dataclasses.field(default_factory=dict)
    info: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    files: Iterable[tuple[str, Buffer]] = ()


def write_part(path: Path, part: CheckpointPart) -> int:
    """Write a part durably into the checkpoint at `path`, and return the number of bytes written.

    Data that another rank has claimed is not written again. The checkpoint is complete once this function has
    returned for every rank, and visible once `keepstep.ledger.checkpoints.commit` has written its manifest.

    Raises:
        OSError: If a write fails. This part's files are deleted to free their space.
        CheckpointError: If the ranks' parts do not fit together.
    """
    layout.create(path)
    writer = _PartWriter(path, part)
    try:
        size_bytes = writer.write()
    except BaseException:
        for file in writer.created:
            with contextlib.suppress(OSError):
                file.unlink()
        raise
    complete_if_last(path, part.world_size, part.rank)
    return size_bytes


class _PartWriter:
    def __init__(self, path: Path, part: CheckpointPart) -> None:
        self._path = path
        self._part = part
        self.created: list[Path] = []
        self._written: dict[str, dict[str, Any]] = {}
        self._has_nan = False

    def write(self) -> int:
        part = self._part
        for name, content in part.files:
            with self._private_file(name) as stream:
                stream.write(content)
            del content
        blobs = self._write_blobs()
        batches = _batches(part.pieces)
        tensors: dict[str, dict[str, Any]] = {}
        for at in range(len(batches)):  # replicas start at different files, which spreads the work
            tensors |= self._write_batch(batches[(at + part.rank) % len(batches)])
        index = {
            "rank": part.rank,
            "world_size": part.world_size,
            "step": part.step,
            "lineage": part.lineage,
            "mode": part.mode,
            "has_nan": self._has_nan,
            "info": dict(part.info),
            "blobs": blobs,
            "tensors": {piece.name: tensors[piece.name] for piece in part.pieces},
            "written": self._written,
        }
        data = json.dumps(index, separators=(",", ":")).encode()
        layout.write_atomically(self._path / layout.index_file(part.rank), data)
        layout.sync(self._path)
        return len(data) + sum(file["bytes"] for file in self._written.values())

    def _write_blobs(self) -> dict[str, data_files.Range]:
        ranges = {}
        with self._private_file(layout.state_file(self._part.rank)) as stream:
            for name, blob in self._part.blobs.items():
                start = stream.tell()
                for buffer in [blob] if isinstance(blob, Buffer) else blob:
                    stream.write(buffer)
                ranges[name] = (start, stream.tell() - start)
        return ranges

    @contextlib.contextmanager
    def _private_file(self, name: str) -> Iterator[data_files.ChecksumStream]:
        """Yield a new file that only its owner can read, because a snapshot may include the script's credentials."""
        with layout.open_private(self._path / name) as file:
            self.created.append(self._path / name)
            stream = data_files.ChecksumStream(file)
            yield stream
            self._written[name] = dataclasses.asdict(stream.finish())

    def _write_batch(self, pieces: Sequence[Piece]) -> dict[str, dict[str, Any]]:
        """Write one data file unless another rank has claimed it. Returns the pieces' index entries."""
        tensors = [on_host(piece.tensor) for piece in pieces]
        self._has_nan |= any(
            piece.is_trained and has_nan(tensor) for piece, tensor in zip(pieces, tensors, strict=True)
        )
        digests = [data_files.content_digest(tensor) for tensor in tensors]
        path = self._path / data_files.file_name(digests)
        try:
            with open(path, "xb", opener=private_files.opener) as file:
                self.created.append(path)
                checksum, ranges = data_files.write_tensors(file, tensors)
        except OSError as error:
            # If no other rank has written the file after all, `complete_if_last` fails the save.
            if not layout.is_lost_race(error):
                raise
        else:
            self._written[path.name] = dataclasses.asdict(checksum) | {"ranges": ranges}
        return {
            piece.name: {
                "file": path.name,
                "item": item,
                "digest": digest,
                "dtype": str(piece.tensor.dtype).removeprefix("torch."),
                "shape": tuple(piece.tensor.shape),
                "paths": piece.paths,
                "position": piece.position and dataclasses.asdict(piece.position),
            }
            for item, (piece, digest) in enumerate(zip(pieces, digests, strict=True))
        }


def _batches(pieces: Iterable[Piece]) -> list[list[Piece]]:
    """Split pieces into files, in the same way on all replicas. Shards never share a file with whole tensors."""
    batches: list[list[Piece]] = []
    current: dict[tuple[str, bool], tuple[list[Piece], int]] = {}
    for piece in sorted(pieces, key=lambda piece: piece.name):
        key = (piece.group, piece.position is not None and piece.position.size != piece.tensor.shape)
        batch, size_bytes = current.get(key, ([], 0))
        if not batch or size_bytes + piece.tensor.nbytes > FILE_BYTES:
            batch, size_bytes = [], 0
            batches.append(batch)
        batch.append(piece)
        current[key] = (batch, size_bytes + piece.tensor.nbytes)
    return batches
