"""Mirrors of DTensors. The process group is fake, so any rank of a large world fits into one process."""

import contextlib

import pytest
import torch
import torch.distributed as dist
from torch import nn, optim
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.debug import CommDebugMode
from torch.testing._internal.distributed.fake_pg import FakeStore

from keepstep.worker.mirror.layout import MirrorLayout
from keepstep.worker.mirror.shard.distribution import UnusualGradients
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


def placed(parameter, placement, seed=0, mesh=None):
    """Return a DTensor of the parameter's global shape, with other values in each element."""
    whole = torch.arange(parameter.numel()).view(parameter.shape).add(seed).sin()
    mesh = mesh or parameter.device_mesh
    if placement.is_partial():
        return DTensor.from_local(whole, mesh, [placement])
    return distribute_tensor(whole, mesh, [placement], src_data_rank=None)


def mesh_of_pair():
    return init_device_mesh("cpu", (2, 2), mesh_dim_names=("pairs", "pair"))["pair"]


def backward_with(placement, mesh=None):
    def backward(rank):
        for parameter in rank.model:
            parameter.grad = placed(parameter, placement, rank.lineage.step, mesh)

    return backward


class Idle(optim.Optimizer):
    """Its update leaves all gradients and state alone, whatever their placements."""

    def step(self):
        pass


def idle(model):
    return [Idle(model.parameters(), {})]


def resuming_rank(nodes, model, optimizers=idle):
    rank = Rank(nodes, optimizers, model, resumes_script=True)
    rank.check_rebuilds = False
    return rank.start()


@pytest.mark.slow
@pytest.mark.parametrize("placement", [Replicate(), Partial(), Partial("avg"), Shard(1)], ids=repr)
def test_gradients_with_other_placements_are_rebuilt(placement):
    """The parameters' shards are even, uneven and empty. Those of the columns are uneven too."""
    with last_of_four_ranks() as (nodes, model), resuming_rank(nodes, model) as rank:
        assert rank.train(4, backward=backward_with(placement)).mirror.flush(), rank.mirror.coverage
        other = rank.successor()
        other.restore(rank.lineage, before_update=True)
        for parameter in other.model:
            expected = placed(parameter, placement, seed=3)
            assert (parameter.grad.placements, parameter.grad.shape) == ((placement,), parameter.shape)
            assert torch.equal(local(parameter.grad), local(expected))


@pytest.mark.slow
def test_estimate_counts_whole_replicated_gradients():
    traffic_bytes = []
    for placement in (Shard(0), Replicate()):
        with last_of_four_ranks() as (nodes, model), resuming_rank(nodes, model) as rank:
            traffic_bytes.append(rank.train(2, backward=backward_with(placement)).mirror.coverage.step_bytes)
    assert traffic_bytes[1] - traffic_bytes[0] == (18 - 3) * 19 * 4


def test_unusual_gradients_are_found_again_when_their_placements_change():
    with last_of_four_ranks() as (_, model):
        parameter = model()[1]
        unusual = UnusualGradients()
        found = []
        for placement in (Replicate(), Replicate(), Partial(), Shard(0)):
            parameter.grad = placed(parameter, placement)
            found.append(unusual.find({"weight": parameter}))
    assert found[0] is found[1]
    assert found[1:] == [{"weight": ([7, 19], ["Replicate()"])}, {"weight": ([7, 19], ["Partial(sum)"])}, {}]


def assert_is_reported(rank, reason):
    report = rank.reports[-1]
    assert (report.failure, report.covered_on, rank.covered) == ("unsupported", "", False)
    assert reason in report.reason


@pytest.mark.slow
def test_gradient_with_an_unknown_placement_is_reported():
    with last_of_four_ranks() as (nodes, model), resuming_rank(nodes, model) as rank:
        rank.train(2, backward=backward_with(Replicate())).train(1, backward=backward_with(Partial("max")))
        assert_is_reported(
            rank, "gradient of optimizer0[0][0] would fail (ValueError: the placement Partial(max)"
        )


@pytest.mark.slow
def test_gradient_on_another_mesh_is_reported():
    with last_of_four_ranks() as (nodes, model), resuming_rank(nodes, model) as rank:
        rank.train(1, backward=backward_with(Replicate(), mesh_of_pair()))
        assert_is_reported(rank, "the gradient of optimizer0[0][0] is not on the mesh of its parameter")


@pytest.mark.slow
def test_layout_that_holds_too_little_of_a_gradient_is_reported(monkeypatch):
    monkeypatch.setattr(MirrorLayout, "scaled", lambda self, piece, size: piece)
    with last_of_four_ranks() as (nodes, model), resuming_rank(nodes, model) as rank:
        rank.train(1, backward=backward_with(Replicate()))
        assert_is_reported(
            rank, "holds 38 elements of the gradient of optimizer0[0][0], and a rebuild needs 152"
        )


@pytest.mark.slow
@pytest.mark.parametrize("resumes_script", [False, True])
@pytest.mark.parametrize(
    ("placement", "is_on_other_mesh", "reason"),
    [
        (Partial("max"), False, "the placement Partial(max) is not supported"),
        (Replicate(), True, "would not give the state peak of optimizer0[0][1] its key, mesh and placements"),
    ],
)
def test_state_that_a_rebuild_cannot_distribute_is_reported(
    placement, is_on_other_mesh, reason, resumes_script
):
    with (
        last_of_four_ranks() as (nodes, model),
        Rank(nodes, idle, model, resumes_script=resumes_script) as rank,
    ):
        rank.check_rebuilds = False
        assert rank.start().train(2, backward=backward).covered
        mesh = mesh_of_pair() if is_on_other_mesh else None
        rank.optimizers[0].state[rank.model[1]]["peak"] = placed(rank.model[1], placement, mesh=mesh)
        assert_is_reported(rank.train(1, backward=backward), reason)
