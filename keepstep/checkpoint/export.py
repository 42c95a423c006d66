"""Describe the ranks' tensors in `torch.distributed.checkpoint`'s metadata, so that plain PyTorch loads them.

PyTorch assumes that equal names hold equal values. That is false for BatchNorm statistics and for pipeline
stages that number their layers from 0. The lowest rank's value gets the plain name, and every other distinct
value is exported under `rank_N`.
"""

from __future__ import annotations

import functools
import math
import operator
import pickle
import struct
import uuid
from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.distributed.checkpoint.filesystem import CURRENT_DCP_VERSION, _StorageInfo
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    StorageMeta,
    TensorProperties,
    TensorStorageMetadata,
)

from keepstep.checkpoint import layout
from keepstep.checkpoint.data_files import Range
from keepstep.checkpoint.pieces import KeyPath
from keepstep.system import private_files

Shape = tuple[int, ...]

NOTES = "export"  # the key of `ExportNotes` in a part's `info`
# Up to here the metadata names only PyTorch's own classes, as a restricted unpickler may require.
MAX_PICKLED_CHUNKS = 100_000
# The numbers of a chunk's offsets, shape and file, its item, and its `content_digest`.
_PACKED_CHUNK = struct.Struct("IIII32s")


@dataclass
class ExportNotes:
    """The ways in which a rank's named tensors fall short of its models. Only an export reads them.

    Attributes:
        absent: Tensors that exist, but of which this part names no element.
        behind: Parameters that a later `optimizer.step()` of the same iteration updates.
        problem: Why the part lacks tensors whose names are unknown.
        secondary: The top-level keys of the weights that training changes outside the optimizers' models.
        ahead: Those of their tensors that an emergency save has read after the script ran on.
        unexported: The variables with weights for which this part has no key.
        is_search_complete: Whether all variables were searched for weights. Earlier releases searched none.
    """

    absent: list[KeyPath] = field(default_factory=list)
    behind: list[KeyPath] = field(default_factory=list)
    problem: str = ""
    secondary: list[str] = field(default_factory=list)
    ahead: list[KeyPath] = field(default_factory=list)
    unexported: list[str] = field(default_factory=list)
    is_search_complete: bool = True


class _Chunk(NamedTuple):
    shape: Shape
    digest: bytes
    file: str
    item: int


class _Whole(NamedTuple):
    """A tensor as one rank holds it, or as the ranks of one mesh hold it together."""

    owner: int
    dtype: str
    size: Shape


class _CallOnLoad:
    """Unpickles as the result of a call."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._call = (function, arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


class _StorageColumns:
    """Where each chunk is stored. PyTorch's objects for that take kilobytes per chunk to build and pickle."""

    def __init__(self) -> None:
        self._names: list[str] = []
        self._offsets: list[Shape] = []
        self._indices = array("I")
        self._files: list[str] = []
        self._starts = array("Q")
        self._lengths = array("Q")

    def add(self, name: str, offsets: Shape, index: int, file: str, byte_range: Range) -> None:
        start, length = byte_range
        self._names.append(name)
        self._offsets.append(offsets)
        self._indices.append(index)
        self._files.append(file)
        self._starts.append(start)
        self._lengths.append(length)

    def storage_data(self) -> object:
        """Return what unpickles as `Metadata.storage_data`. For a large job, only the reader builds the objects."""
        call: Any = _CallOnLoad if len(self._names) > MAX_PICKLED_CHUNKS else operator.call
        keys = call(map, MetadataIndex, self._names, self._offsets, self._indices)
        values = call(map, _StorageInfo, self._files, self._starts, self._lengths)
        return call(dict, call(zip, keys, values))


class Export:
    """Collects the ranks' index entries, in the order of the ranks, and writes the metadata.

    A training process does that for millions of chunks, so they are packed. As objects, they would take gigabytes,
    and every full garbage collection would visit them all.
    """

    def __init__(self) -> None:
        self._tensors: dict[KeyPath, dict[_Whole, bytearray]] = {}
        self._unsharded: set[tuple[KeyPath, str]] = set()  # with their digests
        self._values: list[Any] = []  # shapes, offsets and file names
        self._numbers: dict[Shape | str, int] = {}  # their positions in that list

    def add(self, rank: int, entries: Iterable[Mapping[str, Any]]) -> None:
        """Add the tensors of one rank."""
        for entry in entries:
            for path in map(tuple, entry["paths"]):
                if not entry["position"]:
                    if (path, entry["digest"]) in self._unsharded:
                        continue  # a lower rank has the same value
                    self._unsharded.add((path, entry["digest"]))
                self._add_chunk(rank, path, entry)

    def _add_chunk(self, rank: int, path: KeyPath, entry: Mapping[str, Any]) -> None:
        shape = tuple(entry["shape"])
        position = entry["position"] or {"mesh": rank, "size": shape, "offsets": (0,) * len(shape)}
        whole = _Whole(position["mesh"], entry["dtype"], tuple(position["size"]))
        if 0 in shape and 0 not in whole.size:
            return  # an uneven split left nothing for this rank
        chunk = _PACKED_CHUNK.pack(
            self._number(tuple(position["offsets"])),
            self._number(shape),
            self._number(entry["file"]),
            entry["item"],
            entry["digest"].encode(),
        )
        self._tensors.setdefault(path, {}).setdefault(whole, bytearray()).extend(chunk)

    def _number(self, value: Shape | str) -> int:
        number = self._numbers.setdefault(value, len(self._values))
        if number == len(self._values):
            self._values.append(value)
        return number

    def _unpack(self, packed: bytearray) -> dict[Shape, _Chunk]:
        """Return the lowest rank's chunk at each offset."""
        values = self._values
        chunks: dict[Shape, _Chunk] = {}
        for offsets, shape, file, item, digest in _PACKED_CHUNK.iter_unpack(packed):
            if values[offsets] not in chunks:
                chunks[values[offsets]] = _Chunk(values[shape], digest, values[file], item)
        return chunks

    @property
    def paths(self) -> Collection[KeyPath]:
        return self._tensors.keys()

    def incomplete(self) -> set[KeyPath]:
        """Return the names under which some shards do not add up to a tensor."""
        return {
            path
            for path, versions in self._tensors.items()
            if not all(_covers(self._unpack(packed), whole) for whole, packed in versions.items())
        }

    def named(self) -> Iterator[tuple[KeyPath, _Whole, dict[Shape, _Chunk]]]:
        """Yield each distinct complete tensor with its name, and its chunks by offset."""
        for path, versions in self._tensors.items():
            seen: set[frozenset[tuple[Shape, bytes]]] = set()
            first = min(versions)
            for whole in sorted(versions):
                chunks = self._unpack(versions[whole])
                content = frozenset((offsets, chunk.digest) for offsets, chunk in chunks.items())
                # PyTorch would leave a gap uninitialized, but reports a missing name.
                if _covers(chunks, whole) and content not in seen:
                    yield (path if whole == first else (f"rank_{whole.owner}", *path)), whole, chunks
                    seen.add(content)

    def write(self, path: Path, ranges: Mapping[str, Sequence[int]], rank: int) -> None:
        """Write the metadata file durably. Every `rank` that does so writes the same bytes.

        `ranges` has the start and length of each tensor in turn, by data file.
        """
        tensors: dict[str, Any] = {}
        columns = _StorageColumns()
        box_of = functools.cache(_box)  # most tensors are split alike
        paths: dict[str, KeyPath] = {}
        for key_path, whole, chunks in self.named():
            name = ".".join(key_path)
            if name in paths:
                continue
            paths[name] = key_path
            properties = TensorProperties(dtype=getattr(torch, whole.dtype))
            boxes = [box_of(offsets, chunk.shape) for offsets, chunk in chunks.items()]
            tensors[name] = TensorStorageMetadata(properties, torch.Size(whole.size), boxes)
            for index, (offsets, chunk) in enumerate(chunks.items()):
                start, length = ranges[chunk.file][2 * chunk.item : 2 * chunk.item + 2]
                columns.add(name, offsets, index, chunk.file, (start, length))
        metadata = Metadata(
            state_dict_metadata=tensors,
            planner_data=paths,
            storage_data=columns.storage_data(),
            # It has no path: checkpoints are moved, and Python before 3.13 cannot unpickle a newer one's `Path`.
            storage_meta=StorageMeta(save_id=str(uuid.uuid5(uuid.NAMESPACE_URL, ascii(path.name)))),
            version=CURRENT_DCP_VERSION,
        )
        # Streaming saves a copy of a large job's metadata.
        temporary = path / layout.metadata_draft(rank)
        with open(temporary, "wb", opener=private_files.opener) as file:
            pickle.dump(metadata, file)
        layout.sync(temporary)
        temporary.replace(path / layout.DCP_METADATA)


def _box(offsets: Shape, shape: Shape) -> ChunkStorageMetadata:
    return ChunkStorageMetadata(torch.Size(offsets), torch.Size(shape))


def _covers(chunks: Mapping[Shape, _Chunk], whole: _Whole) -> bool:
    return sum(math.prod(chunk.shape) for chunk in chunks.values()) == math.prod(whole.size)
