"""Progress report intervals and CPU sampling of real processes."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from unittest.mock import Mock

import pytest

from keepstep.agent.watchdog.sampler import (
    FIRST_STEPS,
    POLL_INTERVAL_S,
    ReportPacer,
    Sampler,
    children_cpu_s,
    sample_worker,
)
from keepstep.agent.workers.pool import WorkerProcess
from keepstep.wire.memory.shared_memory import RankWait, WaitsFor, WorkerSegment
from tests.support.waiting import wait_until


def reports_s(progress_s: float, until_s: float) -> list[float]:
    """Return the report times of a node that takes one step per second and polls every POLL_INTERVAL_S."""
    pace, times, reported = ReportPacer(), [], 0
    pace.progress_s = progress_s
    for poll in range(round(until_s / POLL_INTERVAL_S)):
        now_s = poll * POLL_INTERVAL_S
        if pace.is_due(100 + now_s, reported) and int(now_s) > reported:
            reported = int(now_s)
            times.append(now_s)
    return times


def test_small_fleet_reports_each_step_immediately() -> None:
    assert [round(at_s, 1) for at_s in reports_s(POLL_INTERVAL_S, 20)] == list(range(1, 20))


def test_large_fleet_reports_first_steps_immediately_and_spreads_later_ones() -> None:
    fleet = [reports_s(5.0, 65) for _ in range(200)]
    for times in fleet:
        assert [round(at_s, 1) for at_s in times[:FIRST_STEPS]] == [1, 2, 3]
        assert len(times) == FIRST_STEPS + 12 or len(times) == FIRST_STEPS + 13
    in_a_second = [sum(int(at_s) == second for times in fleet for at_s in times) for second in range(10, 60)]
    assert max(in_a_second) < 2 * 200 / 5, "reports must be spread out"


@pytest.mark.parametrize(("progress_s", "interval_s"), [(0.2, 2.0), (1.0, 6.0), (5.0, 30.0), (50.0, 60.0)])
def test_timing_interval_scales_with_the_progress_interval_up_to_a_minute(
    progress_s: float, interval_s: float
) -> None:
    vitals = Sampler(Mock(), Mock(), node="n", send=Mock(), suspect=Mock(), sampled=Mock())
    vitals.set_progress_interval(progress_s)
    assert vitals._timings.interval_s == interval_s


@pytest.mark.parametrize(
    ("waits_for", "heartbeat_age_s", "can_hang"),
    [
        (WaitsFor.COLLECTIVE, 0, False),
        (WaitsFor.COLLECTIVE, 10, True),
        (WaitsFor.KERNEL, 0, True),
        (WaitsFor.NOTHING, 0, True),
    ],
)
def test_only_a_recent_wait_for_other_gpus_excuses_inactivity(tmp_path, waits_for, heartbeat_age_s, can_hang):
    with WorkerSegment.create(str(tmp_path / "segment"), worker=0) as segment:
        segment.wait = RankWait(waits_for)
        segment.heartbeat_ns = time.monotonic_ns() - heartbeat_age_s * 10**9
        worker = WorkerProcess(
            number=0, slot=0, segment=segment, stacks=tmp_path, process=Mock(pid=os.getpid())
        )
        assert sample_worker(worker, others_wait=True, children_s={}).others_wait is can_hang


BURN = "import time\nwhile time.process_time() < 0.3: pass"


@pytest.mark.slow
def test_cpu_time_includes_running_and_exited_children() -> None:
    """The first child exits and the second keeps running, while the worker only waits."""
    script = f"""
import subprocess, sys
subprocess.run([sys.executable, "-c", {BURN!r}])
print("ended", flush=True)
subprocess.run([sys.executable, "-c", "while True: pass"])
"""
    with subprocess.Popen(
        [sys.executable, "-c", script], start_new_session=True, stdout=subprocess.PIPE
    ) as worker:
        try:
            assert worker.stdout is not None and worker.stdout.readline() == b"ended\n"
            ended_s = children_cpu_s({worker.pid})[worker.pid]
            assert ended_s >= 0.2
            wait_until(lambda: children_cpu_s({worker.pid})[worker.pid] >= ended_s + 0.2, 30)
        finally:
            subprocess.run(["pkill", "-KILL", "-s", str(worker.pid)], check=True)
