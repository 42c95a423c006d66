"""A mirror of CUDA tensors is exact despite slow copies, and the host waits only a few times per step."""

from __future__ import annotations

import torch
from torch import nn

from tests.cuda.lane import Lane
from tests.cuda.stub import control
from tests.support.mirrored_rank import Net, Rank
from tests.support.mirrors import mirror_nodes


def clipped(rank: Rank) -> None:
    Rank.backward(rank)
    nn.utils.clip_grad_norm_(rank.model.parameters(), 0.1)


def rebuild_every_step() -> None:
    with mirror_nodes("a") as nodes, Rank(nodes, model=lambda: Net().cuda()).start() as rank:
        rank.train(5, backward=clipped)
    assert rank.promised == [2, 3, 4, 5]


def test_rebuilds_equal_the_live_state(lane: Lane) -> None:
    lane.spawn(rebuild_every_step)


def waits_in_a_step(layers: int) -> int:
    def model() -> nn.Module:
        return nn.Sequential(*(nn.Linear(8, 8) for _ in range(layers))).cuda()

    def step() -> None:
        rank.model(inputs).sum().backward()
        nn.utils.clip_grad_norm_(rank.model.parameters(), 0.1)
        assert rank.mirror.log_update(rank.next_lineage, rank.optimizers[0])
        rank.update()
        rank.model.zero_grad()
        rank.lineage = rank.next_lineage
        rank.mirror.begin_step(rank.lineage)

    inputs = torch.ones(8, device="cuda")
    with mirror_nodes("a") as nodes, Rank(nodes, model=model).start() as rank:
        for _ in range(4):
            step()
        control.configure(copy_ms=5)
        with control.count() as counted:
            step()
        assert rank.mirror.flush()
        control.configure()
        rank.successor().restore(rank.lineage)  # raises if an entry was sent before its copy had arrived
    return counted.synchronizations


def count_waits() -> None:
    waits = waits_in_a_step(2), waits_in_a_step(12)
    assert waits == (5, 5), waits


def test_host_waits_do_not_depend_on_the_number_of_tensors(stub: Lane) -> None:
    stub.spawn(count_waits)
