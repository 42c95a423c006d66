"""The work of the last rank to finish: check the parts, write PyTorch's metadata and draft the manifest."""

from __future__ import annotations

import hashlib
import json
import os
from pathlib import Path
from typing import Any

import torch

from keepstep.checkpoint import layout
from keepstep.checkpoint.data_files import Range
from keepstep.checkpoint.export import Export
from keepstep.checkpoint.manifest import CheckpointError, CheckpointManifest, FileSum

_SHARED = ("step", "lineage", "world_size", "mode")


def complete_if_last(path: Path, world_size: int) -> None:
    """Complete the checkpoint if every rank's index exists and no other rank is completing it.

    Every rank calls this after writing its own index, so at least one of them sees them all.

    Raises:
        OSError, CheckpointError: If the checkpoint cannot be completed.
    """
    if not set(os.listdir(path)).issuperset(map(layout.index_file, range(world_size))):
        return
    try:
        (path / layout.DCP_METADATA_CLAIM).touch(exist_ok=False)
    except FileExistsError:
        return
    export = Export()
    shared: dict[str, Any] = {}
    files: dict[str, FileSum] = {}
    ranges: dict[str, list[Range]] = {}
    needed: set[str] = set()
    for rank in range(world_size):
        data = (path / layout.index_file(rank)).read_bytes()
        index = json.loads(data)
        for key in _SHARED:
            if shared.setdefault(key, index[key]) != index[key]:
                raise CheckpointError(f"rank {rank} saved {key} {index[key]}, but rank 0 saved {shared[key]}")
        files[layout.index_file(rank)] = _sum_of(data)
        for name, written in index["written"].items():
            files[name] = FileSum(written["bytes"], written["sha256"])
            ranges[name] = written.get("ranges", [])
        needed.update(entry["file"] for entry in index["tensors"].values())
        export.add(rank, index["tensors"].values())
    if missing := sorted(needed - files.keys()):
        raise CheckpointError(f"no rank finished writing {path / missing[0]}")
    export.write(path, ranges)
    files[layout.DCP_METADATA] = _sum_of((path / layout.DCP_METADATA).read_bytes())
    sums = "".join(f"{file.sha256}  {name}\n" for name, file in sorted(files.items()))
    layout.write_atomically(path / layout.SUMS, sums.encode())
    draft = CheckpointManifest(torch=str(torch.__version__), files=dict(sorted(files.items())), **shared)
    layout.write_atomically(path / layout.DRAFT, draft.encode())
    layout.sync(path)


def _sum_of(data: bytes) -> FileSum:
    return FileSum(len(data), hashlib.sha256(data).hexdigest())
