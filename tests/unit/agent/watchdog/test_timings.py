"""Reports of the ranks' compute time per step."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from keepstep.agent.watchdog.timings import INTERVAL_S, TimingReporter
from keepstep.core.events import ComputeTimed
from keepstep.core.overhead import OverheadTimed
from keepstep.wire.memory.shared_memory import WorkerSegment


def test_window_grows_with_the_step_count_up_to_a_hundred(
    tmp_path: Path,
) -> None:
    with WorkerSegment.create(str(tmp_path / "page"), worker=5, record_bytes=4096) as segment:
        worker: Any = SimpleNamespace(number=5, slot=1, segment=segment)
        timings, reported = TimingReporter("n0", {5: 3}.get), []
        for number in range(1, 11):
            for _ in range(30):
                segment.count_step(spent_ns=60_000_000, computed_ns=50_000_000 + number)
            seen = timings.report([worker], number * INTERVAL_S)
            assert seen is not None
            reported += seen.timed
            assert timings.report([worker], (number + 0.5) * INTERVAL_S) is None, "too soon"
        assert timings.report([worker], 100.0) is None, "no step has ended since"
    assert [(one.steps, one.window) for one in reported[:4]] == [(30, 20), (60, 30), (90, 45), (120, 60)]
    assert reported[1].steps - reported[1].window >= reported[0].steps
    assert reported[-1] == ComputeTimed(
        rank=3, slot=1, steps=300, window=100, compute_s=0.050000009, scatter_s=reported[-1].scatter_s
    )


def test_spares_and_ranks_without_gpu_timings_are_not_reported(tmp_path: Path) -> None:
    with WorkerSegment.create(str(tmp_path / "page"), worker=5, record_bytes=4096) as segment:
        worker: Any = SimpleNamespace(number=5, slot=1, segment=segment)
        for _ in range(30):
            segment.count_step(spent_ns=60_000_000, computed_ns=0)
        assert TimingReporter("n0", {5: 3}.get).report([worker], 10.0) is None
        for _ in range(100):
            segment.count_step(spent_ns=60_000_000, computed_ns=1)
        assert TimingReporter("n0", lambda worker: None).report([worker], 10.0) is None


def test_alternating_step_times_are_reported_as_uncertain(tmp_path):
    with WorkerSegment.create(str(tmp_path / "page"), worker=5, record_bytes=4096) as segment:
        for step in range(42):
            segment.count_step(spent_ns=400_000_000, computed_ns=300_000_000 if step % 2 else 100_000_000)
        worker = SimpleNamespace(number=5, slot=1, segment=segment)
        (timed,) = TimingReporter("n0", {5: 3}.get).report([worker], 10.0).timed
    assert (timed.window, timed.compute_s) == (21, 0.3) and timed.scatter_s > 0.2


def test_node_reports_its_costliest_rank_and_all_drills_once(tmp_path):
    second = 10**9
    with (
        WorkerSegment.create(str(tmp_path / "a"), worker=0, record_bytes=4096) as costly,
        WorkerSegment.create(str(tmp_path / "b"), worker=1, record_bytes=4096) as drilled,
    ):
        workers = [SimpleNamespace(number=segment.worker, segment=segment) for segment in (costly, drilled)]
        timings = TimingReporter("n0", lambda worker: worker)
        for now_s in (10.0, 20.0):
            costly.count_overhead(10 * second, [2 * second, second, 0])
            drilled.count_overhead(10 * second, [second, second, 4 * second])
            expected = OverheadTimed(steps=1, steps_s=10.0, snapshot_s=2.0, mirror_s=1.0, drill_s=4.0)
            assert timings.report(workers, now_s).overhead == expected
        assert timings.report(workers, 30.0) is None
