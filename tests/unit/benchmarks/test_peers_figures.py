"""Tests for the comparison's recovery, recomputation and equality figures."""

import pytest

from benchmarks.comparison import figures as peers_figures
from benchmarks.comparison.runs import Outcome, Step, System

SYSTEM = System(name="torchrun", title="torchrun", script="train_checkpoint.py")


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
    found = peers_figures.result_of(SYSTEM, outcome, steps=40)
    assert found.recoveries_s == pytest.approx([10.9])  # 5 s, five recomputed steps and one new step
    assert found.recomputed == 5
    assert found.finish_s == pytest.approx(49.9)
    assert found.tokens_per_s == pytest.approx(40 * 2 * 10 / 49.9)
    assert found.goodput(40) == pytest.approx(40 / 49.9)


def test_identical_compares_the_last_loss_of_each_step_bit_for_bit() -> None:
    plain = peers_figures.result_of(SYSTEM, Outcome(steps=steps(range(20), 0)), steps=20)
    again = steps(range(10), 0, loss="0x1.1p+1") + steps(range(20), 30)
    assert peers_figures.identical(peers_figures.result_of(SYSTEM, Outcome(steps=again), steps=20), plain)
    other = steps(range(19), 0) + steps(range(19, 20), 19, loss="0x1.0000000000001p+1")
    assert not peers_figures.identical(peers_figures.result_of(SYSTEM, Outcome(steps=other), steps=20), plain)


def test_the_plain_script_has_no_changed_line() -> None:
    assert peers_figures.changed_lines(peers_figures.PLAIN) == 0
    assert peers_figures.changed_lines(peers_figures.HERE / "train_keepstep.py") > 0


def test_figures_use_the_best_configuration_that_replaces_the_rank() -> None:
    def run(name: str, recovery_s: float, shards: int = 2) -> peers_figures.Result:
        losses = {f"{step}/{shard}": "0x1" for step in range(100) for shard in range(shards)}
        return peers_figures.Result(
            name=name,
            title=name,
            finish_s=10 + recovery_s,
            step_s=0.1,
            recoveries_s=[recovery_s],
            losses=losses,
        )

    ran = [
        run("plain", 0),
        run("keepstep", 0.5),
        run("keepstep-warm", 2),
        run("torchft", 4),
        run("torchft-shrinking", 1, 1),
    ]
    found = peers_figures.figures({one.name: one for one in ran})
    assert (found["keepstep_s"], found["torchft_s"]) == (0.5, 4)
    assert found["finish_ratio_keepstep"] == pytest.approx(1.05) and found["finish_ratio_torchft"] == 1.4
    assert "torchrun_s" not in found


def test_run_is_compared_with_the_adjacent_plain_runs() -> None:
    """A machine that slows down must not count against the systems that run later."""
    names = ("plain", "keepstep", "torchrun", "plain", "torchft", "plain")
    took_s = (10.0, 11.0, 24.0, 12.0, 20.0, 20.0)
    ran = [
        peers_figures.Result(name=name, title=name, finish_s=s, step_s=s, tokens_per_s=1 / s)
        for name, s in zip(names, took_s, strict=True)
    ]
    peers_figures.attach_adjacent_baselines(ran)
    ratios = [peers_figures.to_plain(one, ran[3], "finish_s") for one in ran]
    assert ratios[1:5] == pytest.approx([1.0, 24 / 11, 1.0, 20 / 16])
