"""Tests for the comparison's recovery, recomputation and equality figures."""

import signal

import pytest

from benchmarks.comparison import figures as peers_figures
from benchmarks.comparison.runs import Fault, Outcome, Step, System

SYSTEM = System(name="torchrun", title="torchrun", script="train_checkpoint.py")
KILL = Fault(step=19, rank=1, signal=signal.SIGKILL)


def steps(numbers: range, begin_s: float, loss: str = "0x1.0p+1", pid: int = 1) -> list[Step]:
    """Return one step per second for each of two shards."""
    return [
        Step(pid + shard, number, shard, begin_s + at, begin_s + at + 0.9, loss, 10)
        for at, number in enumerate(numbers)
        for shard in (0, 1)
    ]


def test_recovery_time_includes_recomputed_steps() -> None:
    # Killed in step 20, and restarted 5 s later from the checkpoint after step 15.
    outcome = Outcome(steps=steps(range(20), 100) + steps(range(15, 40), 125, pid=11), fault_times_s=[120.0])
    found = peers_figures.result_of(SYSTEM, outcome, 40, [KILL])
    assert found.recoveries_s == pytest.approx([10.9])  # 5 s, five recomputed steps and one new step
    assert found.recomputed == 5
    assert found.finish_s == pytest.approx(49.9)
    assert found.tokens_per_s == pytest.approx(40 * 2 * 10 / 49.9)
    assert peers_figures.OWN["goodput"](found) == pytest.approx(40 / 49.9)


def test_steady_step_time_includes_checkpoints_but_no_earlier_recovery() -> None:
    lines = steps(range(20), 0)
    for first in range(20, 60, 10):  # each save takes 2 s
        lines += steps(range(first, first + 10), 100 + 1.2 * first)
    found = peers_figures.result_of(SYSTEM, Outcome(steps=lines, fault_times_s=[20.0]), 60, [KILL])
    assert (found.step_s, found.steady_step_s) == pytest.approx((1.0, 1.2))


def test_identical_compares_the_last_loss_of_each_step_bit_for_bit() -> None:
    plain = peers_figures.result_of(SYSTEM, Outcome(steps=steps(range(20), 0)), steps=20)
    again = steps(range(10), 0, loss="0x1.1p+1") + steps(range(20), 30)
    assert peers_figures.identical(peers_figures.result_of(SYSTEM, Outcome(steps=again), steps=20), plain)
    other = steps(range(19), 0) + steps(range(19, 20), 19, loss="0x1.0000000000001p+1")
    assert not peers_figures.identical(peers_figures.result_of(SYSTEM, Outcome(steps=other), steps=20), plain)


def test_the_plain_script_has_no_changed_line() -> None:
    assert peers_figures.changed_lines(peers_figures.PLAIN) == 0
    assert peers_figures.changed_lines(peers_figures.HERE / "train_keepstep.py") > 0


def test_step_that_survivors_wait_in_ends_the_recovery() -> None:
    """In transparent mode, shard 0 waits inside step 20, and the replacement logs step 19 again."""
    resumed = [
        Step(9, 19, 1, 119.0, 124.0, "0x1.0p+1", 10),
        Step(1, 20, 0, 120.0, 125.0, "0x1.0p+1", 10),
        Step(9, 20, 1, 124.1, 125.0, "0x1.0p+1", 10),
    ]
    lines = steps(range(20), 100) + resumed + steps(range(21, 30), 125.1)
    found = peers_figures.result_of(SYSTEM, Outcome(steps=lines, fault_times_s=[120.5]), 30, [KILL])
    assert (found.recoveries_s, found.recomputed) == ([4.5], 0)


def test_step_that_survivors_finish_without_the_lost_rank_does_not_end_the_recovery() -> None:
    lines = steps(range(21), 100)[:-1] + steps(range(20, 30), 125, pid=11)
    assert peers_figures.recovery_s(lines, 120.8) == pytest.approx(126.9 - 120.8)


def run(name: str, number: int, finish_s: float, *recoveries_s: float) -> peers_figures.Result:
    return peers_figures.Result(
        name=name,
        title=name,
        round=number,
        finish_s=finish_s,
        step_s=1.0,
        steady_step_s=1.0,
        recoveries_s=list(recoveries_s),
        hangs=[False, False, True][: len(recoveries_s)],
        losses={"0/0": "0x1"},
    )


def test_figures_are_medians_of_ratios_within_each_round() -> None:
    """A machine that slows down must not count against a system, and its best run must not count for it."""
    runs = [run("plain", number, seconds) for number, seconds in ((1, 100), (2, 200), (3, 50))]
    runs += [run("keepstep", number, seconds, 1, 2, 3) for number, seconds in ((1, 130), (2, 210), (3, 60))]
    runs += [run("keepstep-transparent", 1, 101, 1, 1, 1)]
    found = peers_figures.figures(runs)
    assert [found[f"finish_ratio{end}_keepstep"] for end in ("_min", "", "_max")] == [1.05, 1.2, 1.3]
    assert found["finish_ratio_keepstep_transparent"] == 1.01


def test_kills_and_the_hang_have_separate_figures() -> None:
    found = peers_figures.figures([run("plain", 1, 100), run("torchrun", 1, 160, 5, 7, 41)])
    assert (found["torchrun_s"], found["torchrun_kill_s"], found["torchrun_hang_s"]) == (7, 6, 41)
    assert (found["torchrun_hang_share"], found["finish_ratio_without_hang_torchrun"]) == (0.8, 1.2)


def test_round_whose_plain_run_failed_has_no_ratios() -> None:
    failed = peers_figures.Result(name="plain", title="plain", failure="exited early")
    found = peers_figures.figures([failed, run("plain", 2, 100), run("torchrun", 1, 160, 5, 7, 41)])
    assert found["failed_runs"] == 1 and "torchrun_s" in found and "finish_ratio_torchrun" not in found
