"""Hang detection: which workers are suspected, and which must not be."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from keepstep.core.detection.hangs import (
    HangConfig,
    HangDetector,
    Sample,
    Suspicion,
    has_resumed,
)

LOOK_S = 0.1


def watch(
    look: Callable[[float], Sample],
    seconds: float,
    machine: HangDetector | None = None,
    start_s: float = 0.0,
) -> list[Suspicion]:
    machine = machine or HangDetector()
    found = []
    for tick in range(int(seconds / LOOK_S) + 1):
        found += machine.step([look(tick * LOOK_S)], start_s + tick * LOOK_S)
    return found


def paced(step_s: float, hang_timeout_s: float | None = 10.0) -> HangDetector:
    """Return a detector that has seen worker 9 run ten steps of `step_s`, ending at time 0."""
    machine = HangDetector(HangConfig(hang_timeout_s=hang_timeout_s))
    for tick in range(int(10 * step_s / LOOK_S) + 1):
        past_s = tick * LOOK_S
        step = int(past_s / step_s + 1e-9)
        sample = Sample(worker=9, state="R", cpu_s=past_s, io_bytes=0, collectives=step, step=step)
        machine.step([sample], past_s - 10 * step_s)
    return machine


def idle_sample(**more) -> Sample:
    fields = {"worker": 1, "state": "S", "cpu_s": 5.0, "io_bytes": 100, "collectives": 7, "others_wait": True}
    return Sample(**{**fields, **more})


def test_a_stopped_worker_is_suspected_after_half_a_second() -> None:
    [found] = watch(lambda t: idle_sample(state="T", others_wait=False), 5)
    assert found.worker == 1 and found.since_s == 0 and "stopped (state T) for 0.5 s" in found.reason


def test_lasting_suspicion_is_repeated() -> None:
    assert len(watch(lambda t: idle_sample(state="T"), 13)) == 3


def test_brief_stop_is_ignored() -> None:
    assert watch(lambda t: idle_sample(state="T" if t % 1 < 0.4 else "S"), 9) == []


def test_debugger_stop_is_never_suspected() -> None:
    assert watch(lambda t: idle_sample(state="t"), 100, paced(0.1)) == []


def test_inactive_worker_is_suspected_after_the_hang_timeout() -> None:
    [found] = watch(lambda t: idle_sample(), 12, paced(0.1))
    assert "no CPU, I/O or collective" in found.reason
    assert watch(lambda t: idle_sample(), 9.9, paced(0.1)) == []


def test_default_timeout_scales_with_the_step_time() -> None:
    assert watch(lambda t: idle_sample(), 790, paced(40.0, None)) == []
    assert len(watch(lambda t: idle_sample(), 804, paced(40.0, None))) == 1


def test_inactivity_is_ignored_while_no_rank_waits() -> None:
    assert watch(lambda t: idle_sample(others_wait=False), 1000, paced(0.1)) == []


@pytest.mark.parametrize("moving", ["cpu_s", "io_bytes", "collectives"])
def test_cpu_io_or_collective_activity_counts_as_progress(moving: str) -> None:
    rate = {"cpu_s": 0.5, "io_bytes": 1e6, "collectives": 1.0}[moving]
    kind = float if moving == "cpu_s" else int
    assert watch(lambda t: idle_sample(**{moving: kind(10 + rate * t)}), 120, paced(0.1)) == []


def test_heartbeat_thread_activity_is_not_progress() -> None:
    assert watch(lambda t: idle_sample(cpu_s=5 + 0.001 * t, io_bytes=int(20 * t)), 30, paced(0.1))


@pytest.mark.parametrize("phase", ["ASIDE", "SETUP"])
def test_setup_and_aside_phases_get_the_longer_timeout(phase: str) -> None:
    assert watch(lambda t: idle_sample(phase=phase), 60, paced(0.1)) == []


def test_uninterruptible_io_gets_the_longer_timeout() -> None:
    assert watch(lambda t: idle_sample(state="D"), 60, paced(0.1)) == []


@pytest.mark.parametrize("phase", ["WAITING", "PARKED", "DONE"])
def test_idle_phases_are_never_suspected(phase: str) -> None:
    assert watch(lambda t: idle_sample(phase=phase), 1000, paced(0.1)) == []


def test_second_stop_is_reported_without_waiting_for_the_repetition() -> None:
    found = watch(lambda t: idle_sample(state="S" if 1 < t < 2 else "T"), 3)
    assert [suspicion.since_s for suspicion in found] == [0, 2]


def test_default_hang_timeout_is_ten_minutes() -> None:
    assert watch(lambda t: idle_sample(), 599, paced(0.1, None)) == []
    assert len(watch(lambda t: idle_sample(), 601, paced(0.1, None))) == 1


@pytest.mark.parametrize("phase", ["STEP", "BETWEEN"])
def test_explicit_timeout_does_not_depend_on_sampled_step_times(phase: str) -> None:
    for machine in (HangDetector(HangConfig(hang_timeout_s=3)), paced(5.0, 3)):
        assert len(watch(lambda t: idle_sample(step=45, phase=phase), 4, machine)) == 1


def test_zero_timeout_still_detects_stopped_workers() -> None:
    assert watch(lambda t: idle_sample(), 1000, paced(0.1, 0)) == []
    assert len(watch(lambda t: idle_sample(state="T"), 1, paced(0.1, 0))) == 1


def test_progress_refutes_a_suspicion() -> None:
    [hung] = watch(lambda t: idle_sample(), 12, paced(0.1))
    assert not has_resumed(hung, idle_sample(cpu_s=5.02))
    for later in (
        idle_sample(step=1),
        idle_sample(phase="GATE"),
        idle_sample(collectives=8),
        idle_sample(cpu_s=5.2),
    ):
        assert has_resumed(hung, later)
    [stopped] = watch(lambda t: idle_sample(state="T"), 1)
    assert has_resumed(stopped, idle_sample()) and not has_resumed(stopped, idle_sample(state="T"))
    [corrupt] = watch(lambda t: idle_sample(violation="impossible step"), 1)
    assert not has_resumed(corrupt, idle_sample(step=1))


def test_floor_under_ten_seconds_is_rejected() -> None:
    with pytest.raises(ValueError, match="slow workers would be killed"):
        HangConfig(floor_s=5)


def test_busy_child_processes_count_as_progress() -> None:
    """A compiler at full load counts. A monitor that always uses a little CPU does not."""
    for share, suspected in ((1.0, False), (0.05, True)):
        machine = paced(0.1)
        found = []
        for look in range(300):
            now_s = look * LOOK_S
            children_cpu_s = 2.0 + share * now_s if 1 in machine.inactive_workers(now_s) else None
            found += machine.step([idle_sample(children_cpu_s=children_cpu_s)], now_s)
        assert bool(found) is suspected
