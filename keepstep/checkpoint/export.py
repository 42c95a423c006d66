"""Describe the ranks' tensors in `torch.distributed.checkpoint`'s metadata, so that plain PyTorch loads them.

PyTorch assumes that equal names hold equal values. That is false for BatchNorm statistics and for pipeline
stages that number their layers from 0. The lowest rank's value gets the plain name, and every other distinct
value is exported under `rank_N`.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.distributed.checkpoint import FileSystemWriter
from torch.distributed.checkpoint.default_planner import create_default_global_save_plan
from torch.distributed.checkpoint.filesystem import _StorageInfo
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    MetadataIndex,
    StorageMeta,
    TensorProperties,
)
from torch.distributed.checkpoint.planner import SavePlan, TensorWriteData, WriteItem, WriteItemType
from torch.distributed.checkpoint.storage import WriteResult

from keepstep.checkpoint import layout
from keepstep.checkpoint.data_files import Range
from keepstep.checkpoint.pieces import KeyPath

Shape = tuple[int, ...]

NOTES = "export"  # the key of `ExportNotes` in a part's `info`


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
    digest: str
    file: str
    item: int


class _Whole(NamedTuple):
    """A tensor as one rank holds it, or as the ranks of one mesh hold it together."""

    owner: int
    dtype: str
    size: Shape


class _MetadataWriter(FileSystemWriter):
    def storage_meta(self) -> StorageMeta:
        """Omit the path: checkpoints are moved, and Python before 3.13 cannot unpickle a newer one's `Path`."""
        return StorageMeta(save_id=self.save_id)


class Export:
    """Collects the ranks' index entries, in the order of the ranks, and writes the metadata."""

    def __init__(self) -> None:
        self._tensors: dict[KeyPath, dict[_Whole, dict[Shape, _Chunk]]] = {}

    def add(self, rank: int, entries: Iterable[Mapping[str, Any]]) -> None:
        """Add the tensors of one rank."""
        for entry in entries:
            shape = tuple(entry["shape"])
            position = entry["position"] or {"mesh": rank, "size": shape, "offsets": (0,) * len(shape)}
            whole = _Whole(position["mesh"], entry["dtype"], tuple(position["size"]))
            if math.prod(whole.size) and not math.prod(shape):
                continue  # an uneven split left nothing for this rank
            chunk = _Chunk(shape, entry["digest"], entry["file"], entry["item"])
            for path in entry["paths"]:
                chunks = self._tensors.setdefault(tuple(path), {}).setdefault(whole, {})
                chunks.setdefault(tuple(position["offsets"]), chunk)

    @property
    def paths(self) -> Collection[KeyPath]:
        return self._tensors.keys()

    def incomplete(self) -> set[KeyPath]:
        """Return the names under which some shards do not add up to a tensor."""
        return {
            path
            for path, versions in self._tensors.items()
            if not all(_covers(chunks, whole) for whole, chunks in versions.items())
        }

    def named(self) -> Iterator[tuple[KeyPath, _Whole, dict[Shape, _Chunk]]]:
        """Yield each distinct complete tensor with its name, and its chunks by offset."""
        for path, versions in self._tensors.items():
            seen: set[frozenset[tuple[Shape, str]]] = set()
            for whole, chunks in sorted(versions.items(), key=lambda version: version[0]):
                content = frozenset((offsets, chunk.digest) for offsets, chunk in chunks.items())
                # PyTorch would leave a gap uninitialized, but reports a missing name.
                if _covers(chunks, whole) and content not in seen:
                    yield (path if whole == min(versions) else (f"rank_{whole.owner}", *path)), whole, chunks
                    seen.add(content)

    def write(self, path: Path, ranges: Mapping[str, Sequence[Range]]) -> None:
        """Write the metadata file durably. `ranges` locates the tensors in each data file."""
        items, results = [], []
        paths: dict[str, KeyPath] = {}
        for key_path, whole, chunks in self.named():
            name = ".".join(key_path)
            if name in paths:
                continue
            paths[name] = key_path
            properties = TensorProperties(dtype=getattr(torch, whole.dtype))
            for offsets, chunk in chunks.items():
                index = MetadataIndex(name, offsets)
                box = ChunkStorageMetadata(torch.Size(offsets), torch.Size(chunk.shape))
                data = TensorWriteData(chunk=box, properties=properties, size=torch.Size(whole.size))
                items.append(WriteItem(index=index, type=WriteItemType.SHARD, tensor_data=data))
                offset, length = ranges[chunk.file][chunk.item]
                results.append(WriteResult(index, length, _StorageInfo(chunk.file, offset, length)))
        _, metadata = create_default_global_save_plan([SavePlan(items)])
        metadata.planner_data = paths
        _MetadataWriter(path, sync_files=False).finish(metadata, [results])
        layout.sync(path / layout.DCP_METADATA)  # before 2.14, PyTorch syncs it without flushing its buffer


def _covers(chunks: Mapping[Shape, _Chunk], whole: _Whole) -> bool:
    return sum(math.prod(chunk.shape) for chunk in chunks.values()) == math.prod(whole.size)
