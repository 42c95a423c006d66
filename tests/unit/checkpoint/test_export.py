"""The cost of the metadata for plain PyTorch, which one rank writes for all."""

from __future__ import annotations

import tracemalloc

import pytest
from torch.distributed.checkpoint import FileSystemReader

from keepstep.checkpoint import export
from keepstep.checkpoint.export import Export

RANKS, TENSORS = 64, 50
RANGES = range(2 * TENSORS)


def write(folder, *, is_sharded):
    index = Export()
    for rank in range(RANKS):
        shard = rank if is_sharded else 0
        position = {"mesh": 0, "size": [2 * RANKS, 3], "offsets": [2 * rank, 0]} if is_sharded else None
        shared = {"file": f"{shard}.distcp", "dtype": "float32", "shape": [2, 3], "position": position}
        own = (
            {"item": item, "digest": f"{shard:016x}{item:016x}", "paths": [["model", str(item)]]}
            for item in range(TENSORS)
        )
        index.add(rank, (shared | entry for entry in own))
    index.write(folder, {f"{rank}.distcp": RANGES for rank in range(RANKS)}, rank=0)


@pytest.mark.parametrize(("is_sharded", "bytes_per_entry"), [(True, 400), (False, 100)])
def test_memory_per_rank_and_tensor_is_small(tmp_path, monkeypatch, is_sharded, bytes_per_entry):
    monkeypatch.setattr(export, "MAX_PICKLED_CHUNKS", 0)
    tracemalloc.start()
    try:
        write(tmp_path, is_sharded=is_sharded)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < RANKS * TENSORS * bytes_per_entry


def test_pytorch_reads_the_same_metadata_from_columns(tmp_path, monkeypatch):
    write(tmp_path, is_sharded=True)
    expected = FileSystemReader(tmp_path).read_metadata()
    monkeypatch.setattr(export, "MAX_PICKLED_CHUNKS", 0)
    write(tmp_path, is_sharded=True)
    found = FileSystemReader(tmp_path).read_metadata()
    assert len(found.storage_data) == RANKS * TENSORS
    assert found.storage_data == expected.storage_data
    assert found.state_dict_metadata == expected.state_dict_metadata
    assert b"keepstep" not in (tmp_path / ".metadata").read_bytes()
