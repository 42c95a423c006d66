"""A collective inside the optimizer is allowed while the rank has or may get a mirror."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import torch
from torch.distributed.tensor import DTensor

from keepstep.model_aware.collectives.registry import GroupRegistry
from keepstep.model_aware.loop.torn_updates import UpdateGuard
from keepstep.worker.groups.status import ScriptPlace


class Rank:
    """A sharded rank in its first steps, before the controller has chosen the mirrors."""

    def __init__(self, redundancy: str = "auto") -> None:
        self.misplaced = Mock()
        self.groups = GroupRegistry(2)
        self.groups.on_misplaced = self.misplaced
        self.groups.set_state(place=ScriptPlace.AFTER_BARRIER)
        self.session = Mock(groups=self.groups)
        self.session.checks.disabled = False
        self.session.directory.mirror_sharers.return_value = ()
        self.session.link.welcome.redundancy = redundancy
        self.session.protected.partitioned = []
        self.session.protected.parameters.return_value = {"weight": Mock(spec=DTensor)}
        self.assignment = Mock(node="")
        self.guard = UpdateGuard(self.session, Mock(assignment=self.assignment))

    def update(self, *, communicates: bool = True) -> None:
        optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
        if communicates:
            optimizer.register_step_post_hook(lambda *_: self.groups.on_misplaced("allgather", "misplaced"))
        self.guard.begin_update()
        optimizer.step()


@pytest.mark.parametrize("node", ["", "node1"])
def test_protection_is_turned_off_only_once_the_rank_gets_no_mirror(node: str) -> None:
    rank = Rank()
    rank.update()
    rank.guard.check_mirrored()
    assert not rank.misplaced.called and not rank.session.checks.disable.called
    rank.session.directory.mirrors_pending, rank.assignment.node = False, node
    rank.guard.check_mirrored()
    assert rank.session.checks.disable.called == (not node)


def test_replica_that_shares_a_mirror_asks_for_its_own() -> None:
    rank = Rank()
    rank.session.directory.mirror_sharers.return_value = (1,)
    rank.session.protected.parameters.return_value = {}
    rank.update()
    rank.guard.check_mirrored()
    assert rank.assignment.require.called and not rank.misplaced.called


def test_collective_is_misplaced_without_redundancy_or_outside_the_optimizer() -> None:
    rank = Rank("off")
    rank.update()
    assert rank.misplaced.called
    rank = Rank()
    rank.update()
    rank.groups.on_misplaced("allreduce", "misplaced")
    assert rank.misplaced.called


@pytest.mark.parametrize("communicates", [False, True])
def test_failure_tears_only_an_update_that_communicates(communicates: bool) -> None:
    rank = Rank()
    rank.update(communicates=communicates)
    assert not rank.guard.end_update()
    rank.groups.abort("a peer died")
    assert rank.guard.end_update() == communicates
