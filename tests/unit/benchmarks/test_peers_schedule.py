"""Tests that the comparison finishes on time even if a system hangs or fails."""

import signal
import sys
from pathlib import Path

import pytest

from benchmarks import peers
from benchmarks.comparison import environment
from benchmarks.comparison.figures import Result
from benchmarks.comparison.runs import Fault, Outcome, Run, Step, System, describe_progress
from benchmarks.comparison.schedule import Schedule, usual_s

NAMES = peers.with_more_plain([system.name for system in peers.systems()])
TOTAL_S = 60 * peers.TOTAL_MINUTES


@pytest.mark.parametrize("plain_s", [20.0, 30.0, 60.0])
def test_every_system_runs_in_time_when_one_hangs(plain_s: float) -> None:
    schedule, spent_s, seen = Schedule(NAMES, TOTAL_S), 0.0, []
    while turn := schedule.next(spent_s, plain_s if seen else 0.0):
        seen.append(turn.name)
        hangs = turn.name == "torchft"
        assert turn.limit_s >= usual_s(plain_s if len(seen) > 1 else 0.0)
        spent_s += turn.limit_s if hangs else min(usual_s(plain_s), turn.limit_s)
        if hangs:
            schedule.failed(turn)
    assert seen[: len(NAMES)] == NAMES
    assert seen[len(NAMES) :] in ([], ["torchft"])  # at most one retry
    assert not schedule.left_out()
    assert spent_s <= TOTAL_S


def test_time_limit_holds_and_skipped_systems_are_listed_when_all_hang() -> None:
    schedule, spent_s, seen = Schedule(NAMES, 600.0), 0.0, []
    while turn := schedule.next(spent_s, 60.0):
        seen.append(turn.name)
        spent_s += turn.limit_s
        schedule.failed(turn)
    assert spent_s <= 600
    assert seen + schedule.left_out() == NAMES


def test_failed_run_reports_its_progress_and_last_fault() -> None:
    steps = [Step(1, number, 0, number, number + 0.9, "0x1p+0", 10) for number in range(27)]
    steps += [Step(2, number, 0, number + 10, number + 10.9, "0x1p+0", 10) for number in range(20, 25)]
    fault = Fault(step=26, rank=1, signal=signal.SIGSTOP)
    text = describe_progress(Outcome(steps=steps, fault_times_s=[27.5]), [fault], 120, now_s=90.0)
    assert text == "27 of 120 steps, no progress for 63 s, 62 s since fault 1 (SIGSTOP to rank 1)"
    assert describe_progress(Outcome(), [], 120, now_s=90.0) == "0 of 120 steps"


def test_finished_run_is_preferred_and_discarded_runs_are_recorded() -> None:
    failed = Result(name="a", title="A", failure="not done after 90 s")
    quiet = Result(name="a", title="A", finish_s=30.0, others_share=0.01)
    noisy = Result(name="a", title="A", finish_s=40.0, others_share=0.2)
    assert peers.better(None, failed) is failed
    assert peers.better(failed, noisy) is noisy
    assert peers.better(noisy, quiet) is quiet
    assert quiet.other_runs == ["not done after 90 s", "40.0 s"]


def test_the_median_of_the_plain_runs_counts() -> None:
    runs = [Result(name="plain", title="plain", finish_s=seconds) for seconds in (40.0, 25.0, 30.0)]
    assert peers.median_run(runs).finish_s == 30
    assert runs[2].other_runs == ["25.0 s", "40.0 s"]
    assert peers.median_run(runs[:2]).finish_s == 25
    runs[1].failure = "not done after 90 s"
    assert peers.median_run(runs[:2]).finish_s == 40


def test_system_that_exits_early_fails_immediately(tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text("raise SystemExit('this system is broken')")
    system = System(name="broken", title="broken", script=str(tmp_path / "broken.py"), how="alone")

    class Alone(Run):
        def _start_alone(self) -> None:
            self._spawn([self._python, self._script])

    with (
        Alone(system, 5, tmp_path, Path(sys.executable)) as run,
        pytest.raises(peers.JobFailed, match="exited early: 0 of 5 steps"),
    ):
        run.train([], limit_s=30)
    assert "broken" in run.last_output()


def test_comparison_includes_all_systems_with_pinned_versions() -> None:
    assert [system.name for system in peers.systems()] == [
        "plain",
        *("keepstep", "keepstep-warm", "keepstep-none"),
        *("torchrun", "torchrun-rarely", "torchft", "torchft-shrinking", "nvrx"),
    ]
    assert environment.pins() and all("==" in pin for pin in environment.pins())
    assert len({fault.signal for fault in peers.FAULTS}) == 3
