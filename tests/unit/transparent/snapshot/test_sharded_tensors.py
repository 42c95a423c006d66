"""Tensor subclasses whose state is in their attributes: `ShardedTensor`, and slices that compute their gradients."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed._shard.sharded_tensor import Shard, ShardMetadata, init_from_local_shards

from keepstep.transparent.snapshot import Heap, decode
from tests.unit.transparent.snapshot.driver import InlineStorages


class Rows(torch.Tensor):
    __slots__ = ("table",)

    @property
    def grad(self):
        return None if self.table.grad is None else self.table.grad[:2]


def copied(value):
    snapshot = Heap(InlineStorages(), isolated=True).capture((), value)
    assert not snapshot.problems and not snapshot.omissions
    heap = Heap(InlineStorages(), isolated=True)
    heap.capture((), None)
    return heap.restore(decode(snapshot.pages), ())


def test_local_shard_still_views_its_table():
    table = torch.arange(8.0)
    shard = Shard(table.view(4, 2), ShardMetadata([0, 0], [4, 2], "rank:0/cpu"))
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        sharded = init_from_local_shards([shard], 4, 2)
    finally:
        dist.destroy_process_group()
    sharded._process_group = None  # only a replacement has a group to put in its place
    new_table, new_sharded = copied([table, sharded])
    new_table += 1
    assert new_sharded.metadata() == sharded.metadata()
    assert new_sharded.local_tensor().equal(table.view(4, 2) + 1)


@pytest.mark.parametrize("is_leaf", [True, False])
def test_gradient_that_a_subclass_computes_follows_its_table(is_leaf):
    table = torch.zeros(4, requires_grad=True)
    table.grad = torch.arange(4.0)
    rows = (table.detach() if is_leaf else table)[:2].as_subclass(Rows)
    rows.table = table
    if not is_leaf:
        rows.retain_grad()
    new_table, new_rows = copied([table, rows])
    new_table.grad += 1
    assert new_rows.grad.tolist() == [1, 2]
