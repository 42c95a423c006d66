"""Backfill jobs run on idle slots, are evicted when a rank needs one, and are requeued."""

from __future__ import annotations

import pytest

from keepstep.core.actions import (
    Action,
    Announce,
    KillWorker,
    Persist,
    ServeMigration,
    StandBy,
    StartBackfill,
    StopBackfill,
)
from keepstep.core.events import (
    AgentJoined,
    AgentLost,
    BackfillAdded,
    BackfillEnded,
    BackfillRemoved,
    DrainRequested,
    MigrationRequested,
    Progressed,
    WorkerIdle,
)
from keepstep.core.job.machine import JobMachine
from keepstep.core.state.scheduling.backfill import MAX_FINISHED, MAX_QUEUED, BackfillStage
from tests.unit.core.harness import Job, of, training
from tests.unit.core.job.failures.test_node_failure import cluster


def add(job: Job, priority: int = 0, *command: str) -> list[Action]:
    return job.send(
        BackfillAdded(command=command or ("sleep", "1"), directory="/x", priority=priority, by="me")
    )


def left(job: Job, fill: int, run: int = 1, status: int | None = -15) -> list[Action]:
    return job.send(BackfillEnded(fill=fill, run=run, status=status, waited_s=0.5))


def die(job: Job, worker: int) -> list[Action]:
    """Kill a worker and let the window for collecting deaths pass."""
    return job.die(worker) + job.advance_time(0.05)


def stage(job: Job, fill: int) -> BackfillStage:
    return job.machine.state.fill.jobs[fill].stage


def test_job_runs_on_a_spares_slot_and_its_exit_code_is_logged() -> None:
    job = training(spares=1)
    [start] = of(StartBackfill, add(job, 0, "make", "coffee"))
    assert (start.fill, start.run, start.node, start.slot) == (1, 1, "here", 3)
    assert start.command == ("make", "coffee") and start.directory == "/x" and not start.resume
    left(job, 1, status=3)
    assert stage(job, 1) is BackfillStage.FAILED and "(exited with code 3)" in job.log_text()
    [start] = of(StartBackfill, add(job))
    left(job, 2, status=0)
    assert stage(job, 2) is BackfillStage.DONE
    assert not job.advance_time(100.0), "a finished job is not retried"


def test_death_evicts_the_job_before_the_spare_is_used() -> None:
    job = training(spares=1)
    add(job)
    sent = die(job, 1)
    assert of(StopBackfill, sent) == [StopBackfill(fill=1, run=1, node="here")] and not of(Announce, sent)
    assert not of(Announce, job.advance_time(30.0)) and stage(job, 1) is BackfillStage.LEAVING
    [announced] = of(Announce, left(job, 1, status=0))
    assert announced.generation.ranks == (0, 3, 2), "the spare that was idle throughout"
    assert stage(job, 1) is BackfillStage.QUEUED, "an evicted job is requeued even if it exits with 0"
    assert "backfill job 1 has left slot 3 of here within 0.50 s" in job.log_text()
    assert not of(StartBackfill, job.advance_time(0.1)), "no slot is idle yet"


def test_evicted_job_restarts_with_resume_set() -> None:
    job = training(spares=1)
    add(job)
    die(job, 1)
    left(job, 1)
    job.resume_all(7)
    job.advance_time(10.0)  # a spare is started on the freed slot
    job.send(WorkerIdle(worker=4, readiness="warm"))
    [start] = of(StartBackfill, job.last)
    assert (start.fill, start.run, start.slot, start.resume) == (1, 2, 1, True)
    assert not job.send(BackfillEnded(fill=1, run=1, status=0)), "a duplicate report of its first run"
    assert job.machine.state.fill.jobs[1].evicted == 1


def test_spare_without_a_backfill_job_is_preferred() -> None:
    job = training(spares=2)
    [start] = of(StartBackfill, add(job))
    assert start.slot == 4, "the best spare's slot is used last"
    sent = die(job, 0)
    assert not of(StopBackfill, sent)
    assert of(Announce, sent)[0].generation.ranks == (3, 1, 2)


def test_lowest_priority_and_newest_jobs_are_evicted_first_and_start_last() -> None:
    job = training(spares=3)
    for priority in (5, 0, 0):
        add(job, priority)
    assert not of(StopBackfill, job.past)
    assert [end.fill for end in of(StopBackfill, die(job, 0))] == [3]
    job = training(spares=1)
    for priority in (0, 0, 5):
        add(job, priority)
    left(job, 1, status=0)
    left(job, 3, status=0)
    assert [start.fill for start in of(StartBackfill, job.past)] == [1, 3, 2]


def test_one_job_is_evicted_per_vacant_rank() -> None:
    job = training(world_size=3, spares=2)
    add(job)
    add(job)
    die(job, 0)
    assert [end.fill for end in of(StopBackfill, job.past)] == [2]
    die(job, 1)
    assert [end.fill for end in of(StopBackfill, job.past)] == [2, 1]
    assert not of(Announce, left(job, 2)), "both ranks go into one generation"
    assert of(Announce, left(job, 1))[0].generation.ranks == (3, 4, 2)


def test_migration_evicts_the_jobs_it_needs_and_then_proceeds() -> None:
    job = cluster({"a": 2, "b": 2, "c": 2}, world_size=4, shards="xxxx")
    for _ in range(2):
        add(job)
    assert [end.fill for end in of(StopBackfill, job.send(DrainRequested(node="b", reason="fan")))] == [2, 1]
    assert "backfill job 2 to leave" in str(job.machine.snapshot()["moves"])
    serves = of(ServeMigration, left(job, 2)) + of(ServeMigration, left(job, 1))
    assert [serve.worker for serve in serves] == [2, 3]


def test_migration_to_a_node_with_a_backfill_job_is_accepted() -> None:
    job = cluster({"a": 2, "b": 1}, world_size=2, shards="xx")
    add(job)
    assert job.machine.rejection_reason(MigrationRequested(rank=0, to="b")) is None
    assert of(StopBackfill, job.send(MigrationRequested(rank=0, to="b")))


def test_drain_moves_a_backfill_job_to_another_node() -> None:
    job = cluster({"a": 2, "b": 1, "c": 1}, world_size=2, shards="xx")
    [start] = of(StartBackfill, add(job))
    assert of(StopBackfill, job.send(DrainRequested(node=start.node, reason="fan")))
    [again] = of(StartBackfill, left(job, 1))
    assert again.node != start.node


def test_no_job_starts_during_setup_or_recovery() -> None:
    job = training(published=0)
    assert not of(StartBackfill, add(job))
    assert of(StartBackfill, job.send(Progressed(worker=0, generation=0, step=3, published=3)))
    job = training(spares=2)
    die(job, 0)
    job.advance_time(1.0)
    assert job.machine.state.incident is not None and not of(StartBackfill, add(job))


def test_removed_job_is_stopped_or_dequeued_for_good() -> None:
    job = training(spares=1)
    add(job)
    add(job)
    job.send(BackfillRemoved(fill=2))
    assert stage(job, 2) is BackfillStage.REMOVED
    assert of(StopBackfill, job.send(BackfillRemoved(fill=1)))
    assert job.machine.rejection_reason(BackfillRemoved(fill=1)) == "backfill job 1 is already being removed"
    left(job, 1)
    assert stage(job, 1) is BackfillStage.REMOVED and job.persisted("note")[-1]["stage"] == "removed"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("event", "text"),
    [
        (BackfillRemoved(fill=2000), "there is no backfill job 2000"),
        (BackfillAdded(command=("x",), directory=""), "1000 backfill jobs are waiting"),
    ],
)
def test_rejected_request_has_a_reason(event: BackfillAdded | BackfillRemoved, text: str) -> None:
    job = training(spares=0)
    for _ in range(MAX_QUEUED):
        add(job)
    assert text in str(job.machine.rejection_reason(event))


def test_old_finished_jobs_are_dropped_and_numbers_are_not_reused() -> None:
    job = training(spares=1)
    for number in range(1, MAX_FINISHED + 11):
        add(job)
        left(job, number, status=0)
    assert len(job.machine.state.fill.jobs) == MAX_FINISHED
    add(job)
    assert max(job.machine.state.fill.jobs) == MAX_FINISHED + 11


def test_job_is_requeued_when_its_node_or_agent_is_lost() -> None:
    job = cluster({"a": 2, "b": 1, "c": 1}, world_size=2, shards="xx")
    [start] = of(StartBackfill, add(job))
    job.send(AgentLost(node=start.node, reason="gone"))
    [again] = of(StartBackfill, job.last)
    assert again.node != start.node and again.resume
    spare = next(w.number for w in job.machine.state.members.of_node(again.node))
    job.send(AgentJoined(node=again.node, slots=1, workers=(spare,), fills={1: 2}))
    assert stage(job, 1) is BackfillStage.RUNNING, "its agent still has it"
    job.send(AgentJoined(node=again.node, slots=1, workers=(spare,)))
    assert [start.run for start in of(StartBackfill, job.past)][-1] == 3, "it was lost with its agent"
    came_back = job.send(AgentJoined(node=start.node, slots=1, fills={1: 1, 9: 4}))
    assert of(StopBackfill, came_back) == [
        StopBackfill(fill=1, run=1, node=start.node),
        StopBackfill(fill=9, run=4, node=start.node),
    ], "runs that were written off are stopped"


def test_eviction_is_resent_to_a_rejoining_agent() -> None:
    job = training(spares=1)
    add(job)
    die(job, 1)
    again = job.send(AgentJoined(node="here", slots=4, workers=(0, 2, 3), fills={1: 1}))
    assert of(StopBackfill, again) == [StopBackfill(fill=1, run=1, node="here")]


def test_queue_survives_a_controller_restart() -> None:
    job = training(spares=1)
    add(job, 0, "first")
    add(job, 7, "second")
    die(job, 1)
    entries = [action for action in job.past if isinstance(action, Persist)]
    later = Job(JobMachine.resume(job.machine.config, entries))
    later.send(AgentJoined(node="here", slots=4, workers=(0, 2, 3), fills={1: 1}))
    assert of(StopBackfill, later.past), "the eviction is resent"
    for worker in (0, 2, 3):
        if worker == 3:
            later.send(WorkerIdle(worker=3, readiness="warm"))
    sent = left(later, 1) + later.advance_time(5.0)
    assert any(a.generation.ranks == (0, 3, 2) for a in of(Announce, sent))
    assert [one.command for one in later.machine.state.fill.queued()] == [("second",), ("first",)]


def test_job_restart_waits_for_evictions() -> None:
    job = training(spares=1)
    add(job)
    state = job.machine.state
    state.progress.setup_over = False
    assert of(StopBackfill, die(job, 1))
    for worker in (0, 2, 3):
        job.die(worker)
    started = [w.number for w in state.members.starting()]
    for worker in started:
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    assert not any(a.generation.fresh and a.generation.number > 0 for a in of(Announce, job.past))
    assert any(a.generation.fresh for a in of(Announce, left(job, 1)))


def test_hot_spare_over_the_memory_limit_is_replaced_by_a_warm_one() -> None:
    job = training(spares=1, spare_memory_bytes=1000)
    assert of(StandBy, job.past)
    [kill] = of(KillWorker, job.send(WorkerIdle(worker=3, readiness="hot", held_bytes=1001)))
    assert kill.worker == 3 and "spares stay warm" in kill.reason
    die(job, 3)
    job.advance_time(10.0)
    sent = job.send(WorkerIdle(worker=4, readiness="warm"))
    assert not of(StandBy, sent) and of(StartBackfill, add(job)), "a warm spare's slot is idle too"
    entries = [action for action in job.past if isinstance(action, Persist)]
    assert JobMachine.resume(job.machine.config, entries).state.spare_pool.stays_warm


def test_a_hot_spare_within_its_limit_stays() -> None:
    for limit in (0, 1000):
        job = training(spares=1, spare_memory_bytes=limit)
        assert not job.send(WorkerIdle(worker=3, readiness="hot", held_bytes=1000))
