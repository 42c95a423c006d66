"""Calls that never return hold up neither other calls nor the exit of a daemon."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading

import pytest

from keepstep.system.event_loop import MAX_THREADS_PER_FUNCTION, DaemonLoop, outcome_of, result_within
from tests.support.waiting import wait_until_async

NEVER_RETURNS = """
import asyncio, threading
from keepstep.system import event_loop
event_loop.EXIT_WAIT_S = 0.01
with asyncio.Runner(loop_factory=event_loop.DaemonLoop) as runner:
    runner.run(event_loop.result_within(0.1, threading.Event().wait))
"""


def run(scenario):
    with asyncio.Runner(loop_factory=DaemonLoop) as runner:
        return runner.run(scenario)


def test_blocked_function_takes_only_its_own_threads():
    storage = threading.Event()
    begun = []

    def blocked():
        begun.append(True)
        storage.wait(60)

    async def scenario():
        calls = [asyncio.create_task(asyncio.to_thread(blocked)) for _ in range(100)]
        await wait_until_async(lambda: len(begun) == MAX_THREADS_PER_FUNCTION)
        for call in calls:
            call.cancel()
        assert await result_within(20, int, "7") == 7
        storage.set()
        await asyncio.to_thread(blocked)

    run(scenario())
    assert len(begun) == MAX_THREADS_PER_FUNCTION + 1


def test_error_reaches_the_caller():
    with pytest.raises(ValueError, match="seven"):
        run(asyncio.to_thread(int, "seven"))


def test_late_result_is_undone():
    async def scenario():
        undone = []
        call = asyncio.Future()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(outcome_of(call, undone.append), 0.01)
        call.set_result(7)
        assert await wait_until_async(lambda: undone) == [7]

    run(scenario())


def test_process_exits_beside_a_blocked_call():
    assert subprocess.run([sys.executable, "-c", NEVER_RETURNS], timeout=60).returncode == 0
