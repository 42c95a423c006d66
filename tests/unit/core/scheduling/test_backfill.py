"""Fill jobs: they use what nobody needs, leave before anybody needs it, and come back."""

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
from keepstep.core.state.backfill import KEPT_ENDED, MOST_WAITING, FillStage
from tests.unit.core.detection.test_node_failure import cluster
from tests.unit.core.harness import Job, of, training


def add(job: Job, priority: int = 0, *command: str) -> list[Action]:
    return job.tell(
        BackfillAdded(command=command or ("sleep", "1"), directory="/x", priority=priority, by="me")
    )


def left(job: Job, fill: int, run: int = 1, status: int | None = -15) -> list[Action]:
    return job.tell(BackfillEnded(fill=fill, run=run, status=status, waited_s=0.5))


def die(job: Job, worker: int) -> list[Action]:
    """A death, and the moment for which others are waited for."""
    return job.die(worker) + job.let_time_pass(0.05)


def stage(job: Job, fill: int) -> FillStage:
    return job.machine.state.fill.jobs[fill].stage


def test_a_command_runs_on_the_slot_of_an_idle_spare_and_its_exit_code_is_told() -> None:
    job = training(spares=1)
    [start] = of(StartBackfill, add(job, 0, "make", "coffee"))
    assert (start.fill, start.run, start.node, start.slot) == (1, 1, "here", 3)
    assert start.command == ("make", "coffee") and start.directory == "/x" and not start.resume
    left(job, 1, status=3)
    assert stage(job, 1) is FillStage.FAILED and "(exited with code 3)" in job.said()
    [start] = of(StartBackfill, add(job))
    left(job, 2, status=0)
    assert stage(job, 2) is FillStage.DONE
    assert not job.let_time_pass(100.0), "what is over is not tried again"


def test_a_death_evicts_it_and_the_spare_counts_only_when_it_has_left() -> None:
    job = training(spares=1)
    add(job)
    told = die(job, 1)
    assert of(StopBackfill, told) == [StopBackfill(fill=1, run=1, node="here")] and not of(Announce, told)
    assert not of(Announce, job.let_time_pass(30.0)) and stage(job, 1) is FillStage.LEAVING
    [announced] = of(Announce, left(job, 1, status=0))
    assert announced.generation.ranks == (0, 3, 2), "the spare that was parked all the time"
    assert stage(job, 1) is FillStage.QUEUED, "what it did at SIGTERM is not its end"
    assert "fill job 1 has left slot 3 of here within 0.50 s" in job.said()
    assert not of(StartBackfill, job.let_time_pass(0.1)), "no slot is idle yet"


def test_it_comes_back_with_the_word_that_it_ran_before() -> None:
    job = training(spares=1)
    add(job)
    die(job, 1)
    left(job, 1)
    job.resume_all(7)
    job.let_time_pass(10.0)  # a spare is started on the freed slot
    job.tell(WorkerIdle(worker=4, readiness="warm"))
    [start] = of(StartBackfill, job.last)
    assert (start.fill, start.run, start.slot, start.resume) == (1, 2, 1, True)
    assert not job.tell(BackfillEnded(fill=1, run=1, status=0)), "an end of its first run, told again"
    assert job.machine.state.fill.jobs[1].evicted == 1


def test_a_spare_without_a_fill_job_is_taken_before_one_with() -> None:
    job = training(spares=2)
    [start] = of(StartBackfill, add(job))
    assert start.slot == 4, "the best spare is borrowed last"
    told = die(job, 0)
    assert not of(StopBackfill, told)
    assert of(Announce, told)[0].generation.ranks == (3, 1, 2)


def test_the_lowest_priority_and_the_youngest_leave_first_and_start_last() -> None:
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


def test_one_eviction_does_for_one_rank_and_two_for_two() -> None:
    job = training(world_size=3, spares=2)
    add(job)
    add(job)
    die(job, 0)
    assert [end.fill for end in of(StopBackfill, job.past)] == [2]
    die(job, 1)
    assert [end.fill for end in of(StopBackfill, job.past)] == [2, 1]
    assert not of(Announce, left(job, 2)), "both ranks go into one generation"
    assert of(Announce, left(job, 1))[0].generation.ranks == (3, 4, 2)


def test_a_move_evicts_as_many_as_it_lacks_and_goes_on_when_they_have_left() -> None:
    job = cluster({"a": 2, "b": 2, "c": 2}, world_size=4, shards="xxxx")
    for _ in range(2):
        add(job)
    assert [end.fill for end in of(StopBackfill, job.tell(DrainRequested(node="b", reason="fan")))] == [2, 1]
    assert "fill job 2 to leave" in str(job.machine.snapshot()["moves"])
    lends = of(ServeMigration, left(job, 2)) + of(ServeMigration, left(job, 1))
    assert [lend.worker for lend in lends] == [2, 3]


def test_a_move_to_a_node_whose_only_spare_is_borrowed_is_not_refused() -> None:
    job = cluster({"a": 2, "b": 1}, world_size=2, shards="xx")
    add(job)
    assert job.machine.refusal(MigrationRequested(rank=0, to="b")) is None
    assert of(StopBackfill, job.tell(MigrationRequested(rank=0, to="b")))


def test_a_drained_node_is_left_and_gets_no_fill_job() -> None:
    job = cluster({"a": 2, "b": 1, "c": 1}, world_size=2, shards="xx")
    [start] = of(StartBackfill, add(job))
    assert of(StopBackfill, job.tell(DrainRequested(node=start.node, reason="fan")))
    [again] = of(StartBackfill, left(job, 1))
    assert again.node != start.node


def test_none_starts_in_setup_in_a_recovery_or_on_a_spare_that_was_not_told_to_build() -> None:
    job = training(published=0)
    assert not of(StartBackfill, add(job))
    assert of(StartBackfill, job.tell(Progressed(worker=0, generation=0, step=3, published=3)))
    job = training(spares=2)
    die(job, 0)
    job.let_time_pass(1.0)
    assert job.machine.state.incident is not None and not of(StartBackfill, add(job))


def test_a_removed_one_leaves_its_slot_or_the_queue_and_does_not_come_back() -> None:
    job = training(spares=1)
    add(job)
    add(job)
    job.tell(BackfillRemoved(fill=2))
    assert stage(job, 2) is FillStage.REMOVED
    assert of(StopBackfill, job.tell(BackfillRemoved(fill=1)))
    assert job.machine.refusal(BackfillRemoved(fill=1)) == "fill job 1 is being removed already"
    left(job, 1)
    assert stage(job, 1) is FillStage.REMOVED and job.persisted("note")[-1]["stage"] == "removed"


@pytest.mark.parametrize(
    ("event", "text"),
    [
        (BackfillRemoved(fill=2000), "there is no fill job 2000"),
        (BackfillAdded(command=("x",), directory=""), "1000 fill jobs wait already"),
    ],
)
def test_what_cannot_be_done_has_a_reason(event: BackfillAdded | BackfillRemoved, text: str) -> None:
    job = training(spares=0)
    for _ in range(MOST_WAITING):
        add(job)
    assert text in str(job.machine.refusal(event))


def test_those_that_ended_long_ago_are_forgotten_and_no_number_is_given_twice() -> None:
    job = training(spares=1)
    for number in range(1, KEPT_ENDED + 11):
        add(job)
        left(job, number, status=0)
    assert len(job.machine.state.fill.jobs) == KEPT_ENDED
    add(job)
    assert max(job.machine.state.fill.jobs) == KEPT_ENDED + 11


def test_the_loss_of_its_node_and_the_return_of_its_agent_queue_it_again() -> None:
    job = cluster({"a": 2, "b": 1, "c": 1}, world_size=2, shards="xx")
    [start] = of(StartBackfill, add(job))
    job.tell(AgentLost(node=start.node, reason="gone"))
    [again] = of(StartBackfill, job.last)
    assert again.node != start.node and again.resume
    spare = next(w.number for w in job.machine.state.members.of_node(again.node))
    job.tell(AgentJoined(node=again.node, slots=1, workers=(spare,), fills={1: 2}))
    assert stage(job, 1) is FillStage.RUNNING, "its agent still has it"
    job.tell(AgentJoined(node=again.node, slots=1, workers=(spare,)))
    assert [start.run for start in of(StartBackfill, job.past)][-1] == 3, "it was lost with its agent"
    came_back = job.tell(AgentJoined(node=start.node, slots=1, fills={1: 1, 9: 4}))
    assert of(StopBackfill, came_back) == [
        StopBackfill(fill=1, run=1, node=start.node),
        StopBackfill(fill=9, run=4, node=start.node),
    ], "what it was given up for goes on there"


def test_an_agent_that_comes_back_hears_again_who_must_leave() -> None:
    job = training(spares=1)
    add(job)
    die(job, 1)
    again = job.tell(AgentJoined(node="here", slots=4, workers=(0, 2, 3), fills={1: 1}))
    assert of(StopBackfill, again) == [StopBackfill(fill=1, run=1, node="here")]


def test_the_queue_outlives_the_controller() -> None:
    job = training(spares=1)
    add(job, 0, "first")
    add(job, 7, "second")
    die(job, 1)
    entries = [action for action in job.past if isinstance(action, Persist)]
    later = Job(JobMachine.resume(job.machine.config, entries))
    later.tell(AgentJoined(node="here", slots=4, workers=(0, 2, 3), fills={1: 1}))
    assert of(StopBackfill, later.past), "it is told once more"
    for worker in (0, 2, 3):
        if worker == 3:
            later.tell(WorkerIdle(worker=3, readiness="warm"))
    told = left(later, 1) + later.let_time_pass(5.0)
    assert any(a.generation.ranks == (0, 3, 2) for a in of(Announce, told))
    assert [one.command for one in later.machine.state.fill.queued()] == [("second",), ("first",)]


def test_a_world_that_starts_again_waits_for_the_slots_and_only_for_those_that_can_be_heard() -> None:
    job = training(spares=1)
    add(job)
    state = job.machine.state
    state.setup_over = False
    assert of(StopBackfill, die(job, 1))
    for worker in (0, 2, 3):
        job.die(worker)
    started = [w.number for w in state.members.starting()]
    for worker in started:
        job.tell(WorkerIdle(worker=worker, readiness="warm"))
    assert not any(a.generation.fresh and a.generation.number > 0 for a in of(Announce, job.past))
    assert any(a.generation.fresh for a in of(Announce, left(job, 1)))


def test_a_hot_spare_over_its_limit_makes_room_for_a_warm_one() -> None:
    job = training(spares=1, spare_memory_bytes=1000)
    assert of(StandBy, job.past)
    [kill] = of(KillWorker, job.tell(WorkerIdle(worker=3, readiness="hot", held_bytes=1001)))
    assert kill.worker == 3 and "spares stay warm" in kill.reason
    die(job, 3)
    job.let_time_pass(10.0)
    told = job.tell(WorkerIdle(worker=4, readiness="warm"))
    assert not of(StandBy, told) and of(StartBackfill, add(job)), "it is idle all the same"
    entries = [action for action in job.past if isinstance(action, Persist)]
    assert JobMachine.resume(job.machine.config, entries).state.spares_stay_warm


def test_a_hot_spare_within_its_limit_stays() -> None:
    for limit in (0, 1000):
        job = training(spares=1, spare_memory_bytes=limit)
        assert not job.tell(WorkerIdle(worker=3, readiness="hot", held_bytes=1000))
