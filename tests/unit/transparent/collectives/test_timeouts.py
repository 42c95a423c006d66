"""A rank reports a wait that outlasts its group's timeout, and the controller decides when it expires."""

from datetime import timedelta
from types import SimpleNamespace

import pytest

from keepstep.core.timeouts import TimeoutEffect
from keepstep.core.types import Generation
from keepstep.transparent.collectives.connections import timeouts
from keepstep.transparent.collectives.groups import GroupTable
from keepstep.transparent.collectives.operations.log import CollectiveLog

TIMEOUT_S = 60.0


class WaitingRank:
    """A rank that waits in a direct collective of a group other than the default one."""

    def __init__(self, monkeypatch):
        self.now_s = 0.0
        monkeypatch.setattr(timeouts, "clock", SimpleNamespace(running_s=lambda: self.now_s))
        self.table = GroupTable()
        self.table.create([0, 1, 2], None, timedelta(seconds=TIMEOUT_S))
        self.group = self.table.create([0, 1], None, timedelta(seconds=TIMEOUT_S)).key
        self.running = [SimpleNamespace(group=self.group, name="allreduce", number=1)]
        self.segment = SimpleNamespace(overdue_s=0.0, timeout_effect=None)
        direct = SimpleNamespace(poll=lambda link: self.running)
        self.clock = timeouts.TimeoutClock(CollectiveLog(), direct, self.table, self.segment)
        self.wait(0)

    def wait(self, duration_s):
        """Return the wait that has expired after this time, if any."""
        self.now_s += duration_s
        generation = Generation(number=0, ranks=(0, 1, 2), fresh=True)
        return self.clock.expired(SimpleNamespace(generation=generation, barriers=0, inners={}))


@pytest.fixture
def rank(monkeypatch):
    return WaitingRank(monkeypatch)


def test_overdue_wait_expires_only_when_the_controller_says_so(rank):
    assert rank.wait(TIMEOUT_S + 1) is None
    assert rank.wait(TIMEOUT_S) is None
    assert (rank.segment.overdue_s, rank.segment.timeout_effect) == (TIMEOUT_S, TimeoutEffect.RAISES)
    rank.clock.expire()
    assert rank.wait(0).operation == "allreduce"


def test_wait_that_ends_late_is_no_longer_overdue(rank):
    rank.wait(TIMEOUT_S + 1)
    rank.running = []
    assert rank.wait(1) is None
    assert rank.segment.overdue_s == 0


def test_group_that_a_commit_removes_during_a_poll_causes_no_error(rank):
    rank.table.destroy(rank.group)
    rank.table.commit()
    rank.wait(0)
    rank.wait(rank.table.timeout_s(rank.group) + 1)
    assert rank.segment.overdue_s > 0
