"""A spare warms up for a silent rank during the wait, and then either gets that rank or is replaced."""

from __future__ import annotations

from random import Random

import pytest

from keepstep.core.actions import InterruptStep, Prepare, ServeMigration, StartDrill, StartWorker
from keepstep.core.events import (
    AgentJoined,
    HeartbeatResumed,
    MigrationRequested,
    MigrationTargetReady,
    ModeChosen,
    Progressed,
    RanksStalled,
    ScriptTimeoutsChanged,
    SelfCheckFailed,
    StateDescribed,
    WorkerContinued,
    WorkerIdle,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.timeouts import Workload
from keepstep.exit_codes import EXIT_WARM_UP_STOPPED
from tests.unit.core.cluster import stay_silent
from tests.unit.core.harness import Job, of
from tests.unit.core.job.suspicions.test_stalls import stall
from tests.unit.core.job.suspicions.test_workers import stop
from tests.unit.core.transparent_job import (
    after_controller_restart,
    finish_drill,
    kill_rank,
    killed,
    pass_census,
    wait_for_ranks,
    with_shards,
)

SLOW_START = Workload(startup_s=100.0, setup_s=60.0)


def slow_job(shards="aa", **config):
    job = with_shards(shards, **config)
    job.machine.state.protection.replicas.workload = SLOW_START
    return job


def on_nodes(nodes, slots=1, spare_nodes="s", uses_gpu=False, **config):
    """Return a job of replicas with `slots` ranks on each of `nodes`, and as many spares on each spare node."""
    size, names = slots * len(nodes), [*nodes, *spare_nodes]
    config |= {"ranks_per_node": slots, "nodes": len(names), "expects_init": False, "transparent": True}
    job = Job(
        JobMachine(JobConfig(world_size=size, spares=slots * len(spare_nodes), redundancy="off", **config))
    )
    for name in names:
        job.send(AgentJoined(node=name, slots=slots, peer=f"{name}:7"))
    for worker in range(size):
        job.send(ModeChosen(worker=worker, mode="transparent"))
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    job.advance_time(0.001)
    wait_for_ranks(job)
    job.send(Progressed(worker=0, generation=0, step=5, published=5))
    for rank in range(size):
        facts = {"shard": "x", "place": "x", "uses_gpu": uses_gpu, "workload": SLOW_START}
        job.send(StateDescribed(worker=rank, rank=rank, step=2, **facts))
    return job


def prepared(job):
    return [(order.worker, order.rank) for order in of(Prepare, job.past) if order.is_early]


def finish_warm_ups(job):
    for worker, rank in prepared(job):
        job.send(MigrationTargetReady(worker=worker, rank=rank))


def restock(job):
    """Let the killed workers exit, and the new ones become idle."""
    for worker in job.machine.state.members.alive():
        if not worker.active:
            job.die(worker.number)
    job.advance_time(0.6)
    wait_for_ranks(job)
    job.advance_time(0.1)


def pause(job, seconds):
    stop(job, 1, seconds=seconds)
    job.send(WorkerContinued(worker=1))
    restock(job)


def test_stopped_rank_is_replaced_by_its_spare_once_that_has_warmed_up():
    job = slow_job(spares=2)
    stop(job, 1, seconds=20)
    [(spare, rank)] = prepared(job)
    assert rank == 1 and not of(InterruptStep, job.past)
    finish_warm_ups(job)
    job.advance_time(4)
    assert killed(job) == [1] and job.generation.ranks == (0, spare)
    assert job.machine.state.incident.evidence["early_warm_up"]


def test_wait_for_a_warm_up_that_does_not_end_is_limited_by_the_first_start():
    job = slow_job()
    stop(job, 1, seconds=99)
    assert not of(InterruptStep, job.past) and "for up to 99 s" in job.log_text()
    job.advance_time(5)
    assert job.generation.ranks == (0, 2)


def test_ready_spare_still_leaves_the_rank_the_time_of_the_copy():
    job = slow_job()
    job.machine.state.protection.replicas.workload = Workload(startup_s=100.0, state_bytes=30 * 10**9)
    stop(job, 1, seconds=5)
    finish_warm_ups(job)
    job.advance_time(24)
    assert not of(InterruptStep, job.past)
    job.advance_time(5)
    assert killed(job) == [1]


@pytest.mark.parametrize("is_ready", [False, True])
def test_rank_that_returns_costs_only_a_new_spare(is_ready):
    job = slow_job(max_restarts=0)
    stop(job, 1, seconds=2)
    if is_ready:
        finish_warm_ups(job)
    job.send(WorkerContinued(worker=1))
    restock(job)
    job.advance_time(9999)
    state = job.machine.state
    assert killed(job) == [2] and [spare.number for spare in state.spares()] == [3]
    assert not job.persisted("incident") and not of(InterruptStep, job.past)
    assert not state.restarts.total and not state.early_warm_ups.discarded


def test_rank_that_is_stopped_again_and_again_uses_up_one_spare():
    job = slow_job()
    for _ in range(20):
        pause(job, 5)
        job.advance_time(60)
    assert len(prepared(job)) == 1
    pause(job, 11)
    assert len(prepared(job)) == 2
    job.advance_time(3600)
    pause(job, 2)
    assert len(prepared(job)) == 3


def test_suspension_of_all_ranks_uses_up_no_spare():
    job = slow_job()
    stop(job, 0, seconds=0.3)
    stop(job, 1, seconds=500)
    job.send(WorkerContinued(worker=0))
    job.advance_time(2.5)
    job.send(WorkerContinued(worker=1))
    job.advance_time(100)
    assert not prepared(job)


def test_short_setup_uses_up_no_spare():
    job = slow_job()
    job.machine.state.protection.replicas.workload = Workload(startup_s=10.0, setup_s=0.1)
    pause(job, 2)
    assert not prepared(job)


def test_spare_that_cannot_contain_native_code_gets_no_drill_and_no_early_warm_up():
    job = slow_job()
    job.send(WorkerIdle(worker=2, readiness="before_init", uncontained_reason="it has no hooks"))
    pass_census(job)
    pause(job, 2)
    assert not prepared(job) and not of(StartDrill, job.past)
    assert job.machine.state.verification.notices == ["it has no hooks"]
    assert "lacks the sandbox's hooks" in job.machine.state.why_unverified()


def test_no_spare_warms_up_for_a_rank_that_cannot_be_replaced():
    only_copy, unprotected = slow_job("ab"), slow_job()
    unprotected.send(SelfCheckFailed(worker=0, check="script", reason="it uses a thread", step=5))
    for job in (only_copy, unprotected):
        stop(job, 1, seconds=500)
        assert not prepared(job) and not killed(job)


def test_ready_spare_does_not_cost_the_last_copy():
    job = slow_job(spares=2)
    stop(job, 1, seconds=2)
    finish_warm_ups(job)
    kill_rank(job, 0)
    job.advance_time(500)
    assert not killed(job) and job.generation.ranks == (3, 1)


@pytest.mark.parametrize("slots", [0, 5])
def test_crash_of_another_rank_gets_a_new_worker_without_any_budget(slots):
    job = slow_job("aaa", max_restarts=0, slots=slots)
    stop(job, 1, seconds=2)
    kill_rank(job, 2)
    restock(job)
    assert killed(job) == [3] and job.generation.ranks == (0, 1, 4)
    assert not job.machine.state.restarts.counted and len(job.machine.state.members.workers) == 5


def test_crash_of_the_silent_rank_uses_the_warm_up():
    job = slow_job(spares=3)
    stop(job, 1, seconds=2)
    kill_rank(job, 1)
    assert prepared(job) == [(job.generation.ranks[1], 1)] and not killed(job)


def test_wait_after_a_failed_warm_up_leaves_out_the_imports():
    job = slow_job()
    stop(job, 1, seconds=2)
    job.die(2, EXIT_WARM_UP_STOPPED)
    restock(job)
    job.advance_time(56)
    assert len(prepared(job)) == 1 and not of(InterruptStep, job.past)
    job.advance_time(5)
    assert job.generation.ranks == (0, 3) and "early_warm_up" not in job.machine.state.incident.evidence


def test_warm_up_that_stops_before_it_hears_of_its_rank_starts_again():
    job = slow_job(max_restarts=0)
    stop(job, 1, seconds=2)
    kill_rank(job, 1)
    job.die(2, EXIT_WARM_UP_STOPPED)
    restock(job)
    assert job.generation.ranks == (0, 3) and "restore_failures" not in job.machine.state.incident.evidence


def test_no_drill_starts_on_a_spare_that_warms_up():
    job = slow_job()
    stop(job, 1, seconds=2)
    pass_census(job)
    assert not of(StartDrill, job.past)
    job.send(WorkerContinued(worker=1))
    restock(job)
    assert [drill.worker for drill in of(StartDrill, job.past)] == [3]


def test_drill_gives_way_and_is_repeated():
    job = slow_job()
    pass_census(job)
    pause(job, 2)
    job.advance_time(60)
    assert prepared(job) == [(2, 1)] and [drill.worker for drill in of(StartDrill, job.past)] == [2, 3]


def test_no_spare_warms_up_for_a_rank_that_is_known_to_use_a_service():
    job = slow_job()
    pass_census(job)
    finish_drill(job, "uses_service")
    stop(job, 0, seconds=10)
    assert not prepared(job)


@pytest.mark.parametrize(("rank", "spares"), [(0, 1), (1, 2)], ids=["the only spare", "the same rank"])
def test_migration_keeps_its_target(rank, spares):
    job = slow_job(spares=spares)
    job.send(MigrationRequested(rank=rank, reason="asked", by="someone"))
    stop(job, 1, seconds=10)
    assert of(ServeMigration, job.past) and not prepared(job)


def test_migration_does_not_take_a_spare_that_warms_up():
    job = slow_job()
    stop(job, 1, seconds=2)
    job.send(MigrationRequested(rank=0, reason="asked", by="someone"))
    assert not of(ServeMigration, job.past)


def test_later_controller_replaces_a_spare_that_has_warmed_up():
    old = slow_job(max_restarts=0)
    stop(old, 1, seconds=2)
    job = after_controller_restart(old, exited={})
    job.send(WorkerIdle(worker=2, readiness="warm"))
    kill_rank(job, 1)
    restock(job)
    assert killed(job) == [2] and job.generation.ranks == (0, 3)


def test_later_controller_keeps_a_spare_that_has_got_its_rank():
    old = slow_job()
    stop(old, 1, seconds=2)
    kill_rank(old, 1)
    assert not killed(after_controller_restart(old))


def test_spare_warms_up_for_a_stalled_gpu():
    job = slow_job()
    stall(job, in_kernel_s={1: 6.0})
    finish_warm_ups(job)
    stall(job, in_kernel_s={1: 29.0})
    assert not killed(job)
    stall(job, in_kernel_s={1: 31.0})
    assert prepared(job) == [(2, 1)] and job.generation.ranks == (0, 2)


def test_kernel_that_is_always_long_uses_up_one_spare():
    job = slow_job()
    for step in range(6, 9):
        for waited_s in (6.0, 12.0):
            job.send(RanksStalled(generation=0, in_kernel_s={1: waited_s}, on_host_s={0: 1.0}), after_s=6)
        job.send(Progressed(worker=0, generation=0, step=step, published=step))
        restock(job)
        job.advance_time(7200)
    assert killed(job) == [2] and not job.persisted("incident")


def test_unreachable_node_is_replaced_by_a_node_that_has_warmed_up_after_nccls_retries():
    job = on_nodes("ab", slots=4, spare_nodes="st", uses_gpu=True)
    job.send(ScriptTimeoutsChanged(worker=0, timeout_s=600.0, nccl_retries_s=37.0))
    stay_silent(job, "b", 10)
    finish_warm_ups(job)
    stay_silent(job, "b", 25)
    assert job.generation.number == 0
    stay_silent(job, "b", 8)
    assert prepared(job) == [(job.generation.ranks[rank], rank) for rank in range(4, 8)]
    assert len({job.machine.state.node_of_rank(rank) for rank in range(4, 8)}) == 1


def test_node_that_returns_keeps_its_ranks():
    job = on_nodes("ab")
    stay_silent(job, "b", 10)
    job.send(HeartbeatResumed(node="b"))
    assert prepared(job) == [(2, 1)] and killed(job) == [2] and not job.persisted("incident")


def test_spare_on_a_node_that_falls_silent_is_given_up():
    job = on_nodes("ab", spare_nodes="st")
    stay_silent(job, "b", 10)
    stay_silent(job, "bs", 10)
    assert prepared(job) == [(2, 1), (3, 1)] and killed(job) == [2]


@pytest.mark.parametrize("config", [{"uses_gpu": True}, {"replace_unit": "node"}])
def test_stopped_rank_is_not_taken_from_its_node_group(config):
    job = on_nodes("ab", slots=4, **config)
    stop(job, 5, seconds=10)
    assert not prepared(job)


def test_no_spare_warms_up_unless_every_silent_rank_gets_one():
    job = slow_job("aaa", slots=9)
    stop(job, 1, 2, seconds=10)
    assert not prepared(job)


@pytest.mark.slow
def test_many_silent_ranks_begin_their_warm_ups_with_one_commit():
    job = slow_job("a" * 2000, spares=64)
    before = len(job.persisted("note"))
    stop(job, *range(64), seconds=10)
    assert len({worker for worker, _ in prepared(job)}) == 64 and len(job.persisted("note")) == before + 1


@pytest.mark.parametrize(
    "seed", [*range(20), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(20, 200))]
)
def test_spare_never_gets_another_rank_than_it_has_warmed_up_for(seed):
    """Ranks 1 to 3 stop, return and crash, spares fail, and controllers restart. Rank 0 always has a copy."""
    choice = Random(seed)
    job = slow_job("aaaa", spares=choice.randint(1, 3), max_restarts=1000)
    for _ in range(30):
        state = job.machine.state
        worker = job.generation.ranks[choice.randint(1, 3)]
        match choice.choice("sssccrrkfwwn"):
            case "s":
                stop(job, worker, seconds=2)
            case "c":
                job.send(WorkerContinued(worker=worker))
            case "r":
                finish_warm_ups(job)
            case "k":
                job.send(Progressed(worker=0, generation=0, step=0, published=state.progress.published + 1))
                job.die(worker)
            case "f" if prepared(job):
                job.die(prepared(job)[-1][0], EXIT_WARM_UP_STOPPED)
            case "w":
                restock(job)
                job.resume_all(state.progress.published)
            case "n":
                for ending in [other for other in state.members.alive() if not other.active]:
                    job.die(ending.number)
                past = job.past
                job = after_controller_restart(job)
                job.past[:0] = past
                job.machine.state.protection.replicas.workload = SLOW_START
                wait_for_ranks(job)
        job.advance_time(choice.choice((0.0, 0.5, 5.0)))
    for worker in job.generation.ranks:
        job.send(WorkerContinued(worker=worker))
    for _ in range(4):
        restock(job)
        job.resume_all(job.machine.state.progress.published)
    state = job.machine.state
    assert state.incident is None and state.lifecycle.over is None
    assert len(state.spares()) == state.config.spares and not any(g.fresh for g in state.generations[1:])
    for spare, rank in prepared(job):
        assert {generation.rank_of(spare) for generation in state.generations} <= {None, rank}
        assert state.is_member(spare) or not state.members.workers[spare].active
    assert len(dict(prepared(job))) == len(prepared(job)) <= len(of(StartWorker, job.past))
