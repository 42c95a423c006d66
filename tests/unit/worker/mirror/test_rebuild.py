"""The memory that a rebuild reads from, and that it uses for gradients."""

import pytest
import torch

from keepstep.worker.mirror import rebuild
from keepstep.worker.mirror.transport.bodies import LARGE_BYTES
from tests.support.mirrored_rank import Optimistic, Rank, WideNet, state_of
from tests.support.mirrors import mirror_nodes, socket_traffic

pytestmark = pytest.mark.slow


def trained(rank, steps):
    rank.check_rebuilds = False
    assert rank.start().train(steps).mirror.flush()
    return rank


def check_rebuild(rank):
    successor = rank.successor()
    assert successor.restore(rank.lineage).updates > 1
    assert state_of(successor.shard()) == rank.history[rank.lineage.step]


def test_local_rebuild_receives_no_large_entry():
    with mirror_nodes("a", own="a") as nodes, Rank(nodes, model=WideNet) as rank:
        trained(rank, 3)
        with socket_traffic() as sizes:
            check_rebuild(rank)
    assert max(sizes) < LARGE_BYTES


def test_reused_gradient_keeps_nothing_of_the_previous_update(monkeypatch):
    def update(shard, owner, contents, settings, gradients):
        assert not any(gradient.isnan().any() for gradient in gradients.values())
        apply_update(shard, owner, contents, settings, gradients)
        used.append(max(gradients.values(), key=torch.numel).fill_(torch.nan))

    used = []
    apply_update = rebuild.apply_update
    monkeypatch.setattr(rebuild, "apply_update", update)
    with mirror_nodes("a") as nodes, Rank(nodes) as rank:
        check_rebuild(trained(rank, 9))
    assert used[-1] is used[-2]


def test_gradient_that_an_optimizer_keeps_is_not_reused():
    with mirror_nodes("a") as nodes, Rank(nodes, lambda model: [Optimistic(model.parameters(), {})]) as rank:
        rank.start().train(6)
        check_rebuild(rank)
