"""Promises of the judgement: who is given up, and above all who is not."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from keepstep.core.detection.hangs import (
    Sample,
    Suspicion,
    VitalsConfig,
    VitalsMachine,
    has_resumed,
    waited_for,
)

LOOK_S = 0.1


def watch(
    look: Callable[[float], Sample],
    seconds: float,
    machine: VitalsMachine | None = None,
    start_s: float = 0.0,
) -> list[Suspicion]:
    machine = machine or VitalsMachine()
    found = []
    for tick in range(int(seconds / LOOK_S) + 1):
        found += machine.step([look(tick * LOOK_S)], start_s + tick * LOOK_S)
    return found


def paced(step_s: float, hang_timeout_s: float | None = 10.0) -> VitalsMachine:
    """A machine that has seen ten steps of `step_s` by worker 9, just before time 0."""
    machine = VitalsMachine(VitalsConfig(hang_timeout_s=hang_timeout_s))
    for tick in range(int(10 * step_s / LOOK_S) + 1):
        past_s = tick * LOOK_S
        step = int(past_s / step_s + 1e-9)
        sample = Sample(worker=9, state="R", cpu_s=past_s, io_bytes=0, collectives=step, step=step)
        machine.step([sample], past_s - 10 * step_s)
    return machine


def still(**more) -> Sample:
    fields = {"worker": 1, "state": "S", "cpu_s": 5.0, "io_bytes": 100, "collectives": 7, "others_wait": True}
    return Sample(**{**fields, **more})


def test_a_stopped_worker_is_suspected_after_half_a_second() -> None:
    [found] = watch(lambda t: still(state="T", others_wait=False), 5)
    assert found.worker == 1 and found.since_s == 0 and "stopped (state T) for 0.5 s" in found.reason


def test_a_suspicion_that_lasts_is_told_again() -> None:
    assert len(watch(lambda t: still(state="T"), 13)) == 3


def test_a_stop_that_ends_early_is_forgotten() -> None:
    assert watch(lambda t: still(state="T" if t % 1 < 0.4 else "S"), 9) == []


def test_a_debuggers_stop_is_never_a_death() -> None:
    assert watch(lambda t: still(state="t"), 100, paced(0.1)) == []


def test_silence_while_others_wait_is_suspected_after_the_hang_timeout() -> None:
    [found] = watch(lambda t: still(), 12, paced(0.1))
    assert "no CPU, I/O or collective" in found.reason
    assert watch(lambda t: still(), 9.9, paced(0.1)) == []


def test_the_limit_follows_the_jobs_own_pace() -> None:
    assert watch(lambda t: still(), 790, paced(40.0, None)) == []
    assert len(watch(lambda t: still(), 804, paced(40.0, None))) == 1


def test_silence_while_nobody_waits_is_nobodys_business() -> None:
    assert watch(lambda t: still(others_wait=False), 1000, paced(0.1)) == []


@pytest.mark.parametrize("moving", ["cpu_s", "io_bytes", "collectives"])
def test_whoever_computes_reads_or_communicates_is_only_slow(moving: str) -> None:
    rate = {"cpu_s": 0.5, "io_bytes": 1e6, "collectives": 1.0}[moving]
    kind = float if moving == "cpu_s" else int
    assert watch(lambda t: still(**{moving: kind(10 + rate * t)}), 120, paced(0.1)) == []


def test_a_heartbeat_threads_crumbs_are_no_progress() -> None:
    assert watch(lambda t: still(cpu_s=5 + 0.001 * t, io_bytes=int(20 * t)), 30, paced(0.1))


@pytest.mark.parametrize("phase", ["ASIDE", "SETUP"])
def test_rank_zero_may_save_for_half_a_minute(phase: str) -> None:
    assert watch(lambda t: still(phase=phase), 60, paced(0.1)) == []


def test_a_process_in_the_kernels_hands_gets_the_long_patience() -> None:
    assert watch(lambda t: still(state="D"), 60, paced(0.1)) == []


@pytest.mark.parametrize("phase", ["WAITING", "PARKED", "DONE"])
def test_who_only_waits_itself_is_not_suspected(phase: str) -> None:
    assert watch(lambda t: still(phase=phase), 1000, paced(0.1)) == []


def test_time_that_nobody_watched_counts_for_nothing() -> None:
    machine = paced(0.1)
    machine.step([still(state="T")], 0.1)
    assert machine.step([still(state="T")], 3600.0) == []


def test_default_hang_timeout_is_ten_minutes() -> None:
    assert watch(lambda t: still(), 599, paced(0.1, None)) == []
    assert len(watch(lambda t: still(), 601, paced(0.1, None))) == 1


@pytest.mark.parametrize("phase", ["STEP", "BETWEEN"])
def test_explicit_timeout_does_not_depend_on_sampled_step_times(phase: str) -> None:
    for machine in (VitalsMachine(VitalsConfig(hang_timeout_s=3)), paced(5.0, 3)):
        assert len(watch(lambda t: still(step=45, phase=phase), 4, machine)) == 1


def test_zero_timeout_still_detects_stopped_workers() -> None:
    assert watch(lambda t: still(), 1000, paced(0.1, 0)) == []
    assert len(watch(lambda t: still(state="T"), 1, paced(0.1, 0))) == 1


def test_progress_refutes_a_suspicion() -> None:
    [hung] = watch(lambda t: still(), 12, paced(0.1))
    assert not has_resumed(hung, still(cpu_s=5.02))
    for later in (still(step=1), still(phase="GATE"), still(collectives=8), still(cpu_s=5.2)):
        assert has_resumed(hung, later)
    [stopped] = watch(lambda t: still(state="T"), 1)
    assert has_resumed(stopped, still()) and not has_resumed(stopped, still(state="T"))
    [corrupt] = watch(lambda t: still(lie="impossible step"), 1)
    assert not has_resumed(corrupt, still(step=1))


def test_the_one_behind_in_collectives_is_waited_for() -> None:
    assert waited_for({0: 8, 1: 7, 2: 8}) == {1}
    assert waited_for({0: 8, 1: 8}) == frozenset()
    assert waited_for({}) == frozenset()


def test_a_limit_under_ten_seconds_is_refused() -> None:
    with pytest.raises(ValueError, match="slow is not dead"):
        VitalsConfig(floor_s=5)


def test_who_lets_a_compiler_or_simulators_work_for_it_is_slow_and_no_death() -> None:
    """Though itself it only waits; a monitor beside it, which uses some of a core all the time, is no excuse."""
    for share, suspected in ((1.0, False), (0.05, True)):
        machine = paced(0.1)
        found = []
        for look in range(300):
            now_s = look * LOOK_S
            kin_cpu_s = 2.0 + share * now_s if 1 in machine.in_doubt(now_s) else None
            found += machine.step([still(kin_cpu_s=kin_cpu_s)], now_s)
        assert bool(found) is suspected
