"""The work of a replay grows no faster than its trace or its job."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import count, cycle

import pytest

from keepstep.core.actions import Action, Persist
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.sim import replay as replay_module
from keepstep.sim.event_queue import EventQueue
from keepstep.sim.fleet import FleetConfig, FleetSimulation
from keepstep.sim.replay import replay
from keepstep.sim.traces.trace import TraceFailure
from tests.support.work import LineCounter, lines_run

pytestmark = pytest.mark.slow

JOB = FleetConfig(ranks=8, spares=4, slots=4, replicas=4)
MIXED = ("device", "process", "device", "link", "device", "hang", "device", "node")


def trace(
    failures: int, kinds: Sequence[str], gap_h: float = 3.0, repair_h: float = 1.0
) -> list[TraceFailure]:
    return [
        TraceFailure(time_h=1 + number * gap_h, kind=kind, cause=kind, rank=5 * number, repair_h=repair_h)
        for number, kind in zip(range(failures), cycle(kinds))
    ]


def lines_between(job: FleetConfig, failures: Sequence[TraceFailure], first: int, last: int) -> int:
    """Return the work from the injection of one failure to that of a later one."""
    counter, numbers = LineCounter(), count()
    switches = {first: counter.start, last: counter.stop}
    try:
        replay(job, failures, advance=lambda: switches.get(next(numbers), lambda: None)())
    finally:
        counter.stop()
    return counter.lines


@pytest.mark.parametrize(
    ("job", "failures"),
    [
        pytest.param(JOB, trace(400, MIXED), id="mixed"),
        pytest.param(JOB, trace(400, ["node"]), id="lost nodes"),
        pytest.param(JOB, trace(400, ["device"]), id="quarantined slots"),
        pytest.param(JOB, trace(400, ["device"], repair_h=0.0), id="broken slots that stay free"),
        pytest.param(replace(JOB, spares=0), trace(400, ["device"], repair_h=0.0), id="no spares"),
        pytest.param(replace(JOB, replicas=1), trace(400, ["device"]), id="rollbacks"),
    ],
)
def test_late_failures_cost_as_much_as_early_ones(job: FleetConfig, failures: list[TraceFailure]) -> None:
    early, late = lines_between(job, failures[:60], 32, 56), lines_between(job, failures, 368, 392)
    assert late < 1.1 * early


def test_cost_of_a_failure_does_not_grow_as_the_job_spreads_over_more_nodes() -> None:
    job, failures = replace(JOB, ranks=64, slots=8), trace(100, ["device"])
    assert lines_between(job, failures, 90, 98) < 1.15 * lines_between(job, failures[:12], 2, 10)


def test_cost_of_a_new_job_does_not_depend_on_the_rest_of_the_trace() -> None:
    job, failures = replace(JOB, spares=0), trace(2000, ["device"], repair_h=1.0)
    failures[4] = replace(failures[4], repair_h=1e6)  # the job stays down from here on
    assert {one.how for one in replay(job, failures).failures[:4]} == {"unresolved"}
    assert lines_between(job, failures, 0, 3) == lines_between(job, failures[:5], 0, 3)


def test_work_is_linear_in_simultaneous_failures() -> None:
    few, many = (lines_run(lambda n=n: replay(JOB, trace(n, ["process"], gap_h=0.0))) for n in (200, 2000))
    assert many < 10 * few


def test_work_is_linear_in_spares() -> None:
    few, many = (lines_run(lambda n=n: replay(replace(JOB, spares=n), trace(1, ["node"]))) for n in (40, 400))
    assert many < 12 * few


def test_work_is_linear_in_the_gpus_of_a_lost_node() -> None:
    jobs = (FleetConfig(ranks=2 * n, spares=n, slots=n, replicas=2) for n in (8, 80))
    few, many = (lines_between(job, trace(2, ["node"]), 0, 1) for job in jobs)
    assert many < 16 * few  # each victim is persisted with the list of those before it


def test_long_startup_is_not_simulated_in_small_steps() -> None:
    hour, month = (
        lines_run(lambda s=s: replay(replace(JOB, start_s=s), trace(1, ["process"]))) for s in (3600.0, 3e6)
    )
    assert month < 1.1 * hour


def test_work_of_resuming_a_controller_is_linear_in_its_history() -> None:
    class Recorded(FleetSimulation):
        def _execute(self, actions: Sequence[Action]) -> None:
            entries.extend(one for one in actions if isinstance(one, Persist))
            super()._execute(actions)

    entries: list[Persist] = []
    Recorded(replace(JOB, spares=16, rate=2000.0, repair_s=60.0, days=40.0)).run()
    config = JobConfig(world_size=JOB.ranks, job="month")
    short, long = (
        lines_run(lambda n=n: JobMachine.resume(config, entries[:n]))
        for n in (len(entries) // 10, len(entries))
    )
    assert long < 11 * short


def test_one_report_for_all_members_gives_the_same_result_as_one_per_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    failures = trace(60, (*MIXED, "bug"), gap_h=0.05, repair_h=0.1)

    def outcome() -> tuple[object, ...]:
        log: list[str] = []
        found = replay(JOB, failures, log.append)
        return found.failures, found.guarantee.body(), log

    together = outcome()
    monkeypatch.setattr(replay_module._Job, "_reporters", FleetSimulation._reporters)
    assert outcome() == together


def test_progress_counts_every_failure_once_even_while_the_job_is_down() -> None:
    failures, calls = trace(30, ["node"], repair_h=10.0), count()
    found = replay(replace(JOB, spares=0), failures, advance=calls.__next__)
    assert {"unresolved", "down"} <= {one.how for one in found.failures}
    assert next(calls) == len(failures) == len(found.failures)


def test_lazy_schedule_keeps_its_place_among_equal_times() -> None:
    queue, ran = EventQueue(), list[str]()
    queue.at(2.0, lambda: ran.append("before"))
    queue.at_each((time_s, lambda: ran.append("lazy")) for time_s in (1.0, 2.0, 2.0, 3.0))
    queue.at(2.0, lambda: ran.append("after"))
    while queue.run_next():
        pass
    assert ran == ["lazy", "before", "lazy", "lazy", "after", "lazy"]
