"""The clock for deadlines leaves out the pauses of its process, and so do the waits that use it."""

from __future__ import annotations

import asyncio
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from keepstep import clock
from keepstep.controller.tuning import batching_loop
from keepstep.system.event_loop import DaemonLoop
from keepstep.wire.transport.framing import recv_exactly
from tests.support.pauses import pausable


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """A monotonic clock that only the test advances."""
    machine = SimpleNamespace(now_s=100.0, monotonic=lambda: machine.now_s)
    monkeypatch.setattr(clock, "time", machine)
    with clock.watched():
        yield machine


def test_clock_equals_the_monotonic_one_until_the_first_pause(machine: SimpleNamespace) -> None:
    for _ in range(10):
        machine.now_s += clock.LARGEST_GAP_S
        assert (clock.running_s(), clock.paused_s()) == (machine.now_s, 0)
        clock.tick()


def test_pause_is_left_out_before_the_watcher_wakes(machine: SimpleNamespace) -> None:
    machine.now_s += 600
    assert (clock.running_s(), clock.paused_s()) == (100.5, 599.5)
    clock.tick()
    machine.now_s += 0.25
    assert (clock.running_s(), clock.paused_s()) == (100.75, 599.5)


def test_wait_goes_on_for_the_time_that_a_pause_took_from_it(machine: SimpleNamespace) -> None:
    limits_s = []

    def attempt(left_s: float) -> bool:
        limits_s.append(left_s)
        machine.now_s += 600
        clock.tick()
        return False

    assert not clock.wait(attempt, 1.5)
    assert limits_s == [1.5, 1.0, 0.5]


def test_wait_that_blocks_the_watcher_ends(machine: SimpleNamespace) -> None:
    def attempt(left_s: float) -> bool:
        machine.now_s += left_s
        return machine.now_s > 1000

    assert not clock.wait(attempt, 5)


def test_waits_time_out_without_a_pause() -> None:
    with (condition := threading.Condition()):
        assert not clock.wait_for(condition, lambda: False, 0.01)
    with pytest.raises(queue.Empty):
        clock.get(queue.Queue(), 0.01)
    released = threading.Event()
    thread = threading.Thread(target=released.wait)
    thread.start()
    has_ended_early = clock.join(thread, 0.01)
    released.set()
    assert clock.join(thread, 60) and not has_ended_early


@pytest.mark.parametrize(("pause_s", "calls"), [(0, 1), (600, 2)])
def test_socket_gets_a_second_timeout_only_after_a_pause(
    machine: SimpleNamespace, pause_s: float, calls: int
) -> None:
    def time_out(buffer: memoryview) -> int:
        machine.now_s += pause_s
        raise TimeoutError

    sock = Mock(recv_into=Mock(side_effect=time_out))
    with pytest.raises(TimeoutError):
        recv_exactly(sock, 1)
    assert sock.recv_into.call_count == calls


@pytest.mark.parametrize("factory", [DaemonLoop, batching_loop])
def test_asyncio_timeout_outlasts_a_pause(monkeypatch: pytest.MonkeyPatch, factory: type[DaemonLoop]) -> None:
    pause = pausable(monkeypatch)

    async def run() -> None:
        async with asyncio.timeout(60):
            pause(600)
            await asyncio.sleep(0.01)

    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(run())
    ended_s = clock.running_s()
    pause(600)
    assert clock.running_s() >= ended_s + 600, "without a loop, all time counts"


STOPPED = """
import os, signal, time
from keepstep import clock

clock.watch_in_thread()
print(flush=True)
input()
assert clock.paused_s() > 0.9
if (child := os.fork()) == 0:
    signal.alarm(30)
    before_s = clock.paused_s()
    clock.sleep(2 * clock.LARGEST_GAP_S)
    os._exit(0 if clock.paused_s() == before_s > 0.9 else 1)
clock.sleep(2 * clock.LARGEST_GAP_S)
assert os.waitpid(child, 0)[1] == 0
"""


@pytest.mark.slow
def test_clock_of_a_stopped_process_runs_on_in_it_and_in_its_child() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", STOPPED], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
            time.sleep(1.5)
            process.send_signal(signal.SIGCONT)
            process.communicate(b"\n", timeout=60)
        finally:
            process.kill()
    assert process.returncode == 0
