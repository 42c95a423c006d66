"""The comparison ends in time, and a system that hangs or breaks costs the others nothing."""

import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3] / "benchmarks"))

import peers
import peers_environment
import pytest
from peers_figures import Result
from peers_runs import Fault, Outcome, Run, Step, System, standing
from peers_schedule import Schedule, usual_s

NAMES = peers.with_more_plain([system.name for system in peers.systems()])
TOTAL_S = 60 * peers.TOTAL_MINUTES


@pytest.mark.parametrize("plain_s", [20.0, 30.0, 60.0])
def test_all_get_their_turn_within_the_time_even_when_one_of_them_hangs(plain_s: float) -> None:
    schedule, spent_s, seen = Schedule(NAMES, TOTAL_S), 0.0, []
    while turn := schedule.next(spent_s, plain_s if seen else 0.0):
        seen.append(turn.name)
        hangs = turn.name == "torchft"
        assert turn.limit_s >= usual_s(plain_s if len(seen) > 1 else 0.0)
        spent_s += turn.limit_s if hangs else min(usual_s(plain_s), turn.limit_s)
        if hangs:
            schedule.failed(turn)
    assert seen[: len(NAMES)] == NAMES
    assert seen[len(NAMES) :] in ([], ["torchft"])  # once more if there is time, and never a third time
    assert not schedule.left_out()
    assert spent_s <= TOTAL_S


def test_when_all_hang_the_total_holds_and_who_had_no_turn_is_named() -> None:
    schedule, spent_s, seen = Schedule(NAMES, 600.0), 0.0, []
    while turn := schedule.next(spent_s, 60.0):
        seen.append(turn.name)
        spent_s += turn.limit_s
        schedule.failed(turn)
    assert spent_s <= 600
    assert seen + schedule.left_out() == NAMES


def test_a_run_that_did_not_get_through_says_what_it_last_survived() -> None:
    steps = [Step(1, number, 0, number, number + 0.9, "0x1p+0", 10) for number in range(27)]
    steps += [Step(2, number, 0, number + 10, number + 10.9, "0x1p+0", 10) for number in range(20, 25)]
    fault = Fault(step=26, rank=1, signal=signal.SIGSTOP)
    said = standing(Outcome(steps=steps, harmed_s=[27.5]), [fault], 120, now_s=90.0)
    assert said == "27 of 120 steps, no new one for 63 s, 62 s since fault 1 (SIGSTOP to rank 1)"
    assert standing(Outcome(), [], 120, now_s=90.0) == "0 of 120 steps"


def test_a_run_that_got_through_beats_one_that_failed_and_both_are_told() -> None:
    failed = Result(name="a", title="A", failure="not done after 90 s")
    calm = Result(name="a", title="A", finish_s=30.0, others_share=0.01)
    disturbed = Result(name="a", title="A", finish_s=40.0, others_share=0.2)
    assert peers.better(None, failed) is failed
    assert peers.better(failed, disturbed) is disturbed
    assert peers.better(disturbed, calm) is calm
    assert calm.other_runs == ["not done after 90 s", "40.0 s"]


def test_the_median_of_the_plain_runs_counts() -> None:
    runs = [Result(name="plain", title="plain", finish_s=seconds) for seconds in (40.0, 25.0, 30.0)]
    assert peers.middle(runs).finish_s == 30
    assert runs[2].other_runs == ["25.0 s", "40.0 s"]
    assert peers.middle(runs[:2]).finish_s == 25
    runs[1].failure = "not done after 90 s"
    assert peers.middle(runs[:2]).finish_s == 40


def test_a_system_that_ends_by_itself_is_not_waited_for(tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text("raise SystemExit('this system is broken')")
    system = System(name="broken", title="broken", script=str(tmp_path / "broken.py"), how="alone")

    class Alone(Run):
        def _start_alone(self) -> None:
            self._spawn([self._python, self._script])

    with (
        Alone(system, 5, tmp_path, Path(sys.executable)) as run,
        pytest.raises(peers.JobFailed, match="ended by itself: 0 of 5 steps"),
    ):
        run.train([], limit_s=30)
    assert "broken" in run.last_output()


def test_all_that_the_comparison_promises_is_in_it_and_its_versions_are_pinned() -> None:
    assert [system.name for system in peers.systems()] == [
        "plain",
        *("keepstep", "keepstep-warm", "keepstep-none"),
        *("torchrun", "torchrun-rarely", "torchft", "torchft-shrinking", "nvrx"),
    ]
    assert peers_environment.pins() and all("==" in pin for pin in peers_environment.pins())
    assert len({fault.signal for fault in peers.FAULTS}) == 3
