"""Live migration: preparation, the switch, cancellation and interaction with failures."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest

from keepstep.core.actions import (
    Action,
    Announce,
    EndJob,
    KillWorker,
    Log,
    Persist,
    Prepare,
    ServeMigration,
    StartBackfill,
    StartWorker,
    StopBackfill,
)
from keepstep.core.events import (
    AgentJoined,
    AgentLost,
    BackfillAdded,
    BackfillEnded,
    DrainRequested,
    Event,
    FailureReported,
    LeaveAnnounced,
    MigrationRequested,
    MigrationSourceReady,
    MigrationSourceStopped,
    MigrationTargetReady,
    ModeChosen,
    Progressed,
    RecoveryPlanned,
    Resumed,
    SelfCheckFailed,
    UndrainRequested,
    WorkerExited,
    WorkerFinished,
    WorkerIdle,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.state.scheduling.migrations import MigrationStage
from tests.unit.core.harness import Job, of, training
from tests.unit.core.job.failures.test_node_failure import cluster


def prepare(job: Job, rank: int, **more: str) -> Prepare:
    """Request a migration, have the source reply, and return the target's `Prepare`."""
    [serve] = of(ServeMigration, job.send(MigrationRequested(rank=rank, reason="hot", by="me", **more)))
    [sent] = of(
        Prepare, job.send(MigrationSourceReady(worker=serve.worker, target=serve.target, address="x:1"))
    )
    return sent


def ready(job: Job, sent: Prepare) -> list[Action]:
    return job.send(MigrationTargetReady(worker=sent.worker, rank=sent.rank, bytes=10, seconds=0.1))


def vote(job: Job, worker: int, target: int = 6) -> list[Action]:
    number = job.generation.number
    return job.send(
        RecoveryPlanned(
            worker=worker,
            generation=number,
            target=target,
            course="keep",
            reason="",
            connect_s=0.0,
            vote_s=0.0,
            recomputed=0,
        )
    )


def test_migration_is_announced_ahead_and_retires_its_source_after_resuming() -> None:
    job = training(spares=1)
    sent = prepare(job, 1)
    assert (sent.worker, sent.rank, sent.source, sent.address) == (3, 1, 1, "x:1")
    assert job.generation.number == 0, "nothing is announced while the target prepares"
    [ahead] = of(Announce, ready(job, sent))
    assert ahead.ahead and ahead.generation.planned
    assert ahead.generation.ranks == (0, 3, 2) and ahead.generation.donors == {1: 1}
    [now] = of(Announce, vote(job, 0))
    assert not now.ahead and now.generation == ahead.generation
    job.resume_all(7)
    [kill] = of(KillWorker, job.last)
    assert kill.worker == 1 and "has migrated to worker 3" in kill.reason
    [closed] = job.persisted("incident_closed")
    assert (closed["cause"], closed["resolution"], closed["steps_recomputed"]) == ("migration", "moved", 0)
    job.die(1)
    assert job.generation.number == 1 and not job.machine.state.gone() and not job.machine.state.moves.by_rank
    assert job.machine.state.incident is None


def test_incident_records_the_final_copy() -> None:
    """The first copy does not fit into a step, so the source pauses for the second."""
    job = training(spares=1)
    sent = prepare(job, 1)
    job.send(MigrationTargetReady(worker=sent.worker, rank=1, bytes=0, seconds=0.0, fits=False))
    job.send(MigrationTargetReady(worker=sent.worker, rank=1, bytes=10, seconds=0.1, fits=True))
    vote(job, 0)
    job.resume_all(7)
    [closed] = job.persisted("incident_closed")
    [moved] = closed["evidence"]["moves"]
    assert (moved["copied_bytes"], moved["fits"]) == (10, True)


def test_target_that_dies_while_preparing_is_replaced_without_an_incident() -> None:
    job = training(spares=2)
    sent = prepare(job, 1)
    [serve] = of(ServeMigration, job.die(sent.worker))
    assert serve.target == 4 and job.generation.number == 0 and job.machine.state.incident is None


def test_migration_is_canceled_after_three_lost_targets() -> None:
    job = training(spares=3)
    sent = prepare(job, 1)
    for target in (3, 4, 5):
        job.die(target)
    assert not job.machine.state.moves.by_rank and "3 targets in a row were lost" in job.log_text()
    assert sent.worker == 3 and job.generation.number == 0


def test_the_source_takes_its_rank_back_when_the_target_dies_in_the_switch() -> None:
    job = training(spares=1)
    ready(job, prepare(job, 1))
    job.die(3)
    job.advance_time(0.1)
    assert job.generation.number == 2 and job.generation.ranks == (0, 1, 2) and not job.generation.donors
    assert not of(Announce, job.past)[-1].ahead
    job.resume_all(7)
    assert job.machine.state.moves.by_rank[1].target != 3, "the migration is retried"


def test_prepared_target_replaces_a_source_that_dies() -> None:
    job = training(spares=2)
    for spare in (3, 4):
        job.send(WorkerIdle(worker=spare, readiness="hot"))
    sent = prepare(job, 2)
    other = 3 if sent.worker == 4 else 4
    job.die(2)
    job.advance_time(0.1)
    assert job.generation.ranks == (0, 1, sent.worker) and other not in job.generation.ranks
    job.resume_all(7)
    assert not job.machine.state.moves.by_rank


def test_other_ranks_failure_uses_an_unclaimed_spare() -> None:
    job = training(spares=2)
    sent = prepare(job, 2)
    job.die(0)
    job.advance_time(0.1)
    assert sent.worker not in job.generation.ranks


def test_migration_starts_over_after_another_ranks_failure() -> None:
    job = training(spares=2)
    sent = prepare(job, 2)
    job.die(0)
    job.advance_time(0.1)
    job.resume_all(7)
    assert [(serve.worker, serve.target) for serve in of(ServeMigration, job.past)] == [(2, sent.worker)] * 2


def test_migration_waits_for_the_eviction_of_a_backfill_job() -> None:
    job = training(spares=0, slots=4)
    job.send(BackfillAdded(command=("x",), directory=""))
    [start] = of(StartBackfill, job.past)
    sent = job.send(MigrationRequested(rank=1))
    [worker], [end] = of(StartWorker, sent), of(StopBackfill, sent)
    assert (worker.node, worker.slot) == (start.node, start.slot) and end.fill == 1
    assert not of(ServeMigration, job.send(WorkerIdle(worker=worker.worker, readiness="warm")))
    [serve] = of(ServeMigration, job.send(BackfillEnded(fill=1, run=1, status=-15)))
    assert serve.target == worker.worker


def test_failure_during_the_switch_keeps_the_donor_until_all_have_resumed() -> None:
    job = training(spares=2)
    ready(job, prepare(job, 1))
    job.die(0)
    job.advance_time(0.1)
    assert (
        job.generation.ranks == (4, 3, 2) and job.generation.donors == {1: 1} and not job.generation.planned
    )
    job.resume_all(7)
    assert [kill.worker for kill in of(KillWorker, job.last)] == [1]


def test_failure_report_forces_a_pending_switch() -> None:
    job = training(spares=1)
    ready(job, prepare(job, 1))
    [now] = of(
        Announce, job.send(FailureReported(worker=2, generation=0, reason="closed", step=6, published=5))
    )
    assert not now.ahead and now.generation.number == 1


def test_pending_switch_is_forced_at_its_timeout() -> None:
    job = training(spares=1, switch_timeout_s=5.0)
    ready(job, prepare(job, 1))
    [now] = of(Announce, job.advance_time(6.0))
    assert not now.ahead and now.generation.number == 1


def transparent_job() -> Job:
    job = training(switch_timeout_s=10.0, scale_switch_timeout=False)
    job.send(ModeChosen(worker=0, mode="transparent"))
    return job


def test_transparent_switch_waits_for_a_long_segment_and_is_announced_when_the_source_stops() -> None:
    job = transparent_job()
    ready(job, prepare(job, 1))
    job.send(Progressed(worker=0, generation=0, step=9, published=9))  # from before the segment
    assert not of(Announce, job.advance_time(100.0))
    assert not of(Announce, job.send(MigrationSourceStopped(worker=0, generation=1))), "not a source"
    assert not of(Announce, job.send(MigrationSourceStopped(worker=1, generation=0))), "an old report"
    [announced] = of(Announce, job.send(MigrationSourceStopped(worker=1, generation=1)))
    assert (announced.ahead, announced.generation.ranks) == (False, (0, 3, 2))
    assert not of(Announce, job.send(MigrationSourceStopped(worker=1, generation=1))), "a resent report"
    assert not of(KillWorker, job.past)


def test_transparent_switch_is_abandoned_if_steps_pass_without_it() -> None:
    job = transparent_job()
    ready(job, prepare(job, 1))
    job.advance_time(15.0)
    job.send(Progressed(worker=0, generation=0, step=20, published=20))
    assert [kill.worker for kill in of(KillWorker, job.advance_time(10.0))] == [3]
    job.die(3)
    job.advance_time(1.0)
    assert (job.generation.ranks, job.generation.donors) == ((0, 1, 2), {})
    assert all(one.ahead for one in of(Announce, job.past) if one.generation.number == 1)


def test_transparent_job_that_ends_before_the_switch_waits_for_the_source() -> None:
    job = transparent_job()
    ready(job, prepare(job, 1))
    job.send(WorkerFinished(worker=0, step=6, generation=0))
    for worker in (0, 2, 3):
        job.die(worker, status=0)
    assert not of(EndJob, job.past), "the source may still be running its exit handlers"
    [end] = of(EndJob, job.die(1, status=3))
    assert end.exit_code == 3


def test_transparent_target_of_a_canceled_migration_is_not_kept_as_a_spare() -> None:
    job = transparent_job()
    target = prepare(job, 1).worker
    actions = job.send(SelfCheckFailed(worker=0, check="script", reason="uneven steps", step=6))
    assert [kill.worker for kill in of(KillWorker, actions)] == [target]


@pytest.mark.parametrize("fails_first", [False, True])
def test_migration_says_that_its_source_has_no_snapshot(fails_first: bool) -> None:
    job = transparent_job()
    events = [
        MigrationRequested(rank=1),
        SelfCheckFailed(worker=1, check="record", reason="no space", step=6),
    ]
    for event in reversed(events) if fails_first else events:
        job.send(event)
    job.advance_time(100.0)
    move = job.machine.state.moves.by_rank[1]
    assert move.waits == "a snapshot of the rank (no space)"
    assert sum("waiting for a snapshot" in line.text for line in of(Log, job.past)) == 1
    assert of(Prepare, job.send(MigrationSourceReady(worker=1, target=move.target, address="")))
    assert not move.waits


@pytest.mark.parametrize(("worker", "check"), [(0, "record"), (1, "replica")])
def test_migration_does_not_wait_for_other_checks(worker: int, check: str) -> None:
    job = transparent_job()
    job.send(SelfCheckFailed(worker=worker, check=check, reason="no space", step=6))
    job.send(MigrationRequested(rank=1))
    assert not job.machine.state.moves.by_rank[1].waits


def test_migration_without_a_spare_starts_a_worker() -> None:
    job = training(spares=0, slots=4)
    [start] = of(StartWorker, job.send(MigrationRequested(rank=1)))
    assert job.machine.state.moves.by_rank[1].waits == f"worker {start.worker} to start"
    [serve] = of(ServeMigration, job.send(WorkerIdle(worker=start.worker, readiness="warm")))
    assert (serve.worker, serve.target) == (1, start.worker)


@pytest.mark.parametrize(
    ("request_", "text"),
    [
        (MigrationRequested(rank=9), "there is no rank 9"),
        (MigrationRequested(rank=1, to="nowhere"), "there is no node nowhere"),
        (MigrationRequested(rank=1, to="a"), "node a is full"),
        (DrainRequested(node="nowhere"), "there is no node nowhere"),
        (UndrainRequested(node="a"), "node a is not being drained"),
    ],
)
def test_rejected_request_has_a_reason(request_: MigrationRequested, text: str) -> None:
    job = cluster({"a": 2, "b": 2, "c": 2}, world_size=4, shards="xxxx")
    assert text in str(job.machine.rejection_reason(request_))
    job.send(request_)
    assert not job.machine.state.moves.by_rank and not job.machine.state.moves.draining


def test_migration_uses_only_the_requested_node() -> None:
    job = cluster({"a": 2, "b": 2, "c": 1, "d": 1}, world_size=4, shards="xxxx")
    workers = job.machine.state.members.workers
    for rank, node in ((0, "d"), (1, "c")):
        [serve] = of(ServeMigration, job.send(MigrationRequested(rank=rank, to=node)))
        assert workers[serve.target].node == node
    assert "node d is full" in str(job.machine.rejection_reason(MigrationRequested(rank=2, to="d")))


def test_migration_is_rejected_in_setup_and_observe_mode() -> None:
    young = Job(JobMachine(JobConfig(world_size=1)))
    young.send(AgentJoined(node="here", slots=1))
    assert "still in setup" in str(young.machine.rejection_reason(MigrationRequested(rank=0)))
    watching = training(observe=True)
    assert "observe" in str(watching.machine.rejection_reason(MigrationRequested(rank=0)))


def test_drain_switches_all_ranks_together_and_starts_no_workers_there() -> None:
    job = cluster({"a": 2, "b": 2, "c": 2}, world_size=4, shards="xxxx")
    serves = of(ServeMigration, job.send(DrainRequested(node="b", reason="fan")))
    assert [serve.worker for serve in serves] == [2, 3]
    prepared = [
        of(Prepare, job.send(MigrationSourceReady(worker=serve.worker, target=serve.target, address="x:1")))[
            0
        ]
        for serve in serves
    ]
    assert not of(Announce, ready(job, prepared[0])), "the ranks of one node switch together"
    [ahead] = of(Announce, ready(job, prepared[1]))
    assert ahead.generation.donors == {2: 2, 3: 3} and set(ahead.generation.ranks[2:]) == {4, 5}
    vote(job, 0)
    job.resume_all(9)
    assert sorted(kill.worker for kill in of(KillWorker, job.last)) == [2, 3]
    assert "node b is drained: it no longer runs any ranks" in job.log_text()
    for worker in (2, 3):
        job.die(worker)
    assert not of(StartWorker, job.advance_time(10.0))
    job.send(UndrainRequested(node="b"))
    assert {order.node for order in of(StartWorker, job.advance_time(10.0))} == {"b"}


@pytest.mark.parametrize(
    ("interruption", "store"),
    [(None, "b"), ("another rank dies", "b"), ("a connection breaks", "b"), ("the target dies", "a")],
)
def test_store_leaves_a_node_with_its_last_rank(interruption: str | None, store: str) -> None:
    job = cluster({"a": 1, "b": 2, "c": 2}, world_size=3, shards="xxx")
    assert job.generation.store == "a"
    ready(job, prepare(job, 0))
    target, survivor, other = job.generation.ranks
    vote(job, survivor)
    if interruption == "a connection breaks":
        job.send(FailureReported(worker=survivor, generation=1, reason="connection reset"))
    elif interruption:
        job.die(target if interruption == "the target dies" else other)
    job.advance_time(1.0)
    assert (job.generation.number, job.generation.store) == (2 if interruption else 1, store)


def test_drain_with_one_spare_migrates_one_rank_and_the_other_waits() -> None:
    job = cluster({"a": 2, "b": 2, "c": 1}, world_size=4, shards="xxxx")
    [serve] = of(ServeMigration, job.send(DrainRequested(node="b", reason="fan")))
    [sent] = of(
        Prepare, job.send(MigrationSourceReady(worker=serve.worker, target=serve.target, address="x:1"))
    )
    [ahead] = of(Announce, ready(job, sent))
    assert len(ahead.generation.donors) == 1
    assert job.machine.state.moves.by_rank[3].waits == "a spare"


def test_drain_waits_for_all_targets_when_replacing_whole_nodes() -> None:
    job = cluster({"a": 2, "b": 2, "c": 1}, world_size=4, shards="xxxx", replace_unit="node")
    [serve] = of(ServeMigration, job.send(DrainRequested(node="b", reason="fan")))
    [sent] = of(
        Prepare, job.send(MigrationSourceReady(worker=serve.worker, target=serve.target, address="x:1"))
    )
    assert not of(Announce, ready(job, sent))


def test_migration_moves_all_ranks_to_one_node_when_replacing_whole_nodes() -> None:
    job = cluster({"a": 2, "b": 2, "c": 1, "d": 2}, world_size=4, shards="xxxx", replace_unit="node")
    serves = of(ServeMigration, job.send(MigrationRequested(rank=2, reason="hot", by="me")))
    assert [serve.worker for serve in serves] == [2, 3]
    workers = job.machine.state.members.workers
    assert {workers[serve.target].node for serve in serves} == {"d"}, "node c has room for only one"
    assert not of(ServeMigration, job.send(MigrationRequested(rank=3, reason="hot", by="me"))), (
        "it is already migrating"
    )
    sent = [
        of(Prepare, job.send(MigrationSourceReady(worker=serve.worker, target=serve.target, address="x:1")))[
            0
        ]
        for serve in serves
    ]
    assert not of(Announce, ready(job, sent[1]))
    assert of(Announce, ready(job, sent[0]))[0].generation.donors == {2: 2, 3: 3}


def test_migration_commands_are_resent_to_a_rejoining_agent() -> None:
    job = training(spares=1)
    prepare(job, 1)
    again = job.send(AgentJoined(node="here", slots=4, workers=(0, 1, 2, 3)))
    assert [serve.target for serve in of(ServeMigration, again)] == [3]


def restarted(job: Job, earlier: Sequence[Action] = ()) -> Job:
    entries = [action for action in [*earlier, *job.past] if isinstance(action, Persist)]
    later = Job(JobMachine.resume(job.machine.config, entries))
    living = tuple(w.number for w in job.machine.state.members.alive())
    later.send(AgentJoined(node="here", slots=4, workers=living))
    for worker in living:
        if worker not in later.generation.members:
            later.send(WorkerIdle(worker=worker, readiness="warm"))
    step = 6
    later.send(
        Progressed(
            worker=later.generation.ranks[0], generation=later.generation.number, step=step, published=step
        )
    )
    return later


def test_migration_starts_over_after_a_controller_restart() -> None:
    job = training(spares=1)
    prepare(job, 1)
    later = restarted(job)
    assert [(serve.worker, serve.target) for serve in of(ServeMigration, later.past)] == [(1, 3)]
    assert later.machine.state.moves.by_rank[1].asked_s >= 0, "else reports show the uptime as its duration"


def test_pending_switch_completes_after_a_controller_restart() -> None:
    job = training(spares=1)
    ready(job, prepare(job, 1))
    later = restarted(job)
    assert any(a.generation.number == 1 and not a.ahead for a in of(Announce, later.past))
    for worker in later.generation.ranks:
        later.send(Resumed(worker=worker, generation=1, step=7))
    assert [kill.worker for kill in of(KillWorker, later.past)] == [1]
    third = restarted(later, job.past)
    third.send(WorkerExited(worker=1, status=-9))
    assert third.generation.number == 1 and not third.machine.state.gone()


def test_drain_survives_a_controller_restart() -> None:
    job = training(spares=1)
    job.send(DrainRequested(node="here", reason="fan"))
    assert restarted(job).machine.state.moves.draining == {"here": "fan"}


def test_leaving_node_is_drained_until_it_has_left_or_rejoined() -> None:
    job = cluster({"a": 2, "b": 1, "c": 1}, world_size=3, shards="xxx")
    [serve] = of(ServeMigration, job.send(LeaveAnnounced(node="b", reason="SIGTERM")))
    assert (serve.worker, serve.target) == (2, 3)
    assert not job.send(LeaveAnnounced(node="b", reason="SIGTERM")), "a duplicate"
    assert restarted(job).machine.state.moves.leaving == {"b"}
    [sent] = of(Prepare, job.send(MigrationSourceReady(worker=2, target=3, address="x:1")))
    ready(job, sent)
    vote(job, 0)
    job.resume_all(9)
    job.die(2)
    job.send(AgentLost(node="b", reason="SIGTERM"))
    assert "node b has left: SIGTERM" in job.log_text() and job.machine.state.incident is None
    job.send(AgentJoined(node="b", slots=1))
    assert [order.node for order in of(StartWorker, job.advance_time(10.0))] == ["b"]
    job.send(LeaveAnnounced(node="a", reason="SIGTERM"))
    assert not restarted(job).machine.state.moves.draining.keys() - {"a"}


def test_node_that_leaves_before_it_is_drained_is_lost() -> None:
    job = cluster({"a": 2, "b": 1}, world_size=3, shards="xxx")
    assert not of(ServeMigration, job.send(LeaveAnnounced(node="b", reason="SIGTERM")))
    job.send(AgentLost(node="b", reason="SIGTERM"))
    assert "node b is lost: SIGTERM" in job.log_text() and job.machine.state.incident is not None
    assert not job.machine.state.moves.draining


@pytest.mark.parametrize("seed", range(40))
def test_target_death_never_affects_a_rank_in_any_event_order(
    seed: int,
) -> None:
    rng = random.Random(seed)
    job = training(spares=4)
    dead: set[int] = set()
    waiting: list[Event] = []

    def answer(actions: list[Action]) -> None:
        for action in actions:
            match action:
                case ServeMigration(worker=source, target=target):
                    waiting.append(MigrationSourceReady(worker=source, target=target, address="x:1"))
                case Prepare(worker=target, rank=rank) if target not in dead:
                    waiting.append(MigrationTargetReady(worker=target, rank=rank, bytes=1, seconds=0.1))
                case KillWorker(worker=worker):
                    waiting.append(WorkerExited(worker=worker, status=-9))
                case Announce(generation=generation) if not dead & set(generation.members):
                    for worker in generation.ranks:
                        waiting.append(Resumed(worker=worker, generation=generation.number, step=7))

    answer(job.send(MigrationRequested(rank=1)))
    deaths = rng.randint(1, 2)
    while waiting or job.machine.state.moves.by_rank:
        move = job.machine.state.moves.by_rank.get(1)
        prepared = move is not None and move.stage in (MigrationStage.LENDING, MigrationStage.PREPARING)
        if deaths and prepared and move.target not in dead and rng.random() < 0.5:
            deaths -= 1
            dead.add(move.target)
            waiting.insert(rng.randint(0, len(waiting)), WorkerExited(worker=move.target, status=-9))
        answer(job.send(waiting.pop(0)) if waiting else job.advance_time(0.02))
    closed = job.persisted("incident_closed")
    assert {incident["cause"] for incident in closed} == {"migration"}, job.log_text()
    assert closed[-1]["resolution"] == "moved" and not dead & set(job.generation.ranks)
    assert (job.generation.ranks[0], job.generation.ranks[2]) == (0, 2), "no other rank is affected"


def test_job_that_finishes_before_the_switch_waits_for_the_source_only() -> None:
    job = training()
    ready(job, prepare(job, 1))
    for worker in (0, 2, 1):
        assert not of(EndJob, job.past)
        job.send(WorkerFinished(worker=worker, step=6, generation=0))
        job.die(worker, status=0, step=6)
    assert [end.exit_code for end in of(EndJob, job.past)] == [0]
