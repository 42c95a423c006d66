"""Commit points wait for short thread pool tasks, and lose a bounded share of the time to long ones."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from keepstep.transparent.collectives import task_waits
from keepstep.transparent.collectives.operations.log import CollectiveLog
from keepstep.transparent.process import executor_tasks
from keepstep.transparent.process.executor_tasks import (
    ALLOWANCE_SHARE,
    FREE_WAIT_S,
    MAX_ALLOWANCE_S,
    TaskTracker,
)


class Item:
    """Stands for an executor's work item. Its task ends when it is freed."""


def waits_for(monkeypatch, durations_s, *, communicates):
    """Return the wait at each commit point, in simulated steps of 1 s that end by submitting a task."""
    clock = SimpleNamespace(now_s=time.monotonic() + 1)
    running = {}

    def sleep(duration_s):
        clock.now_s += duration_s
        for end_s in [end_s for end_s in running if end_s <= clock.now_s]:
            del running[end_s]

    for module in (executor_tasks, task_waits):
        monkeypatch.setattr(module, "clock", SimpleNamespace(running_s=lambda: clock.now_s))
    monkeypatch.setattr(task_waits, "time", SimpleNamespace(sleep=sleep))
    tasks = TaskTracker()
    tasks._pid = executor_tasks.os.getpid()
    monkeypatch.setattr(task_waits, "tasks", tasks)
    issuer = SimpleNamespace(is_recovering=lambda: False)
    waiter = task_waits.TaskWaiter(CollectiveLog(), issuer, SimpleNamespace(), lambda: False)
    waits_s = []
    for duration_s in durations_s:
        tasks.begin_segment()
        sleep(1.0)
        began_s = clock.now_s
        tasks._on_submit(lambda item: None, running.setdefault(began_s + duration_s, Item()))
        tasks.unfinished()[-1].site.communicates = communicates
        waiter.wait()
        tasks.end_segment()
        waits_s.append(clock.now_s - began_s)
    return waits_s


@pytest.mark.parametrize(("communicates", "share"), [(False, 0.0), (True, ALLOWANCE_SHARE)])
def test_long_tasks_cost_a_bounded_share(monkeypatch, communicates, share):
    waits_s = waits_for(monkeypatch, [5.0] * 200, communicates=communicates)
    assert sum(waits_s) < MAX_ALLOWANCE_S + 1.2 * 200 * (share + FREE_WAIT_S)


def test_short_tasks_are_still_awaited_after_a_long_one(monkeypatch):
    assert min(waits_for(monkeypatch, [5.0, *[0.02] * 100], communicates=False)) >= 0.02
