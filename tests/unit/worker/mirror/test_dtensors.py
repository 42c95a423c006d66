"""Mirrors of FSDP2 shards. The process group is fake, so any rank of a large world fits into one process."""

import contextlib

import pytest
import torch
import torch.distributed as dist
from torch import nn, optim
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Partial, Shard, distribute_tensor
from torch.distributed.tensor.debug import CommDebugMode
from torch.testing._internal.distributed.fake_pg import FakeStore

from keepstep.worker.mirror.shard.shard import local
from tests.support.mirrored_rank import Rank, state_of
from tests.support.mirrors import mirror_nodes


@contextlib.contextmanager
def last_of_four_ranks():
    """Yield mirror nodes and a model whose local shards have 2, 1 and 0 rows."""
    dist.init_process_group("fake", rank=3, world_size=4, store=FakeStore())
    try:
        mesh = init_device_mesh("cpu", (4,))

        def model():
            whole = [torch.randn(rows, 19) for rows in (8, 7, 3)]
            return nn.ParameterList(
                distribute_tensor(one, mesh, [Shard(0)], src_data_rank=None) for one in whole
            )

        with mirror_nodes("a") as nodes:
            yield nodes, model
    finally:
        dist.destroy_process_group()


def backward(rank):
    for number, parameter in enumerate(rank.model):
        if number or rank.lineage.step >= 3:  # the first one's state is created by a replayed update
            parameter.grad = torch.empty_like(parameter)
            local(parameter.grad).copy_(local(parameter).sin() + rank.lineage.step)


@pytest.mark.slow
@pytest.mark.parametrize("kernel", ["foreach", "fused"])
def test_uneven_and_empty_shards_are_rebuilt_without_collectives(kernel):
    def optimizers(model):
        return [optim.AdamW(model.parameters(), **{kernel: True})]

    with last_of_four_ranks() as (nodes, model), Rank(nodes, optimizers, model).start() as rank:
        assert [len(local(one)) for one in rank.model] == [2, 1, 0]
        rank.train(5, backward=backward)
        with CommDebugMode() as seen:
            rank.successor().restore(rank.lineage)
    assert rank.promised == [2, 3, 4, 5]
    assert seen.get_total_counts() == 0


@pytest.mark.slow
def test_state_with_its_own_placement_is_recreated():
    with last_of_four_ranks() as (nodes, model), Rank(nodes, model=model).start() as rank:
        parameter = rank.train(1, backward=backward).model[1]
        state = rank.optimizers[0].state[parameter]
        state["columns"] = DTensor.from_local(torch.arange(19.0), parameter.device_mesh, [Partial()])
        state["unsharded"] = torch.ones_like(local(parameter))
        rank.check_rebuilds = False
        rank.train(1, backward=backward).mirror.flush()
        other = rank.successor()
        other.restore(rank.lineage)
        assert state_of(other.shard()) == rank.history[2]
