"""What follows when the script's own timeout has passed, in any state of the job."""

from dataclasses import replace

import pytest

from keepstep.core.actions import Announce, ExpireTimeout, KillWorker, RescueCheckpoint, SaveFromMemory
from keepstep.core.events import (
    CheckpointOffered,
    GroupTimedOut,
    ModeChosen,
    Progressed,
    RanksStalled,
    ScriptFailed,
    SelfCheckFailed,
    StateDescribed,
    WorkerSuspected,
)
from keepstep.core.failure_reports import SCRIPT
from keepstep.core.timeouts import TimeoutEffect
from tests.unit.core.checkpointing_job import CheckpointingJob
from tests.unit.core.harness import of, report_failure, report_plan
from tests.unit.core.job.checkpointing.test_memory_save import kill_all, sharded
from tests.unit.core.job.scheduling.test_migration import prepare, ready, transparent_job
from tests.unit.core.transparent_job import (
    after_controller_restart,
    kill_rank,
    killed,
    replace_killed,
    wait_for_ranks,
    with_shards,
)

TIMEOUT_S = 600.0


def time_out(job, late, waited_s=TIMEOUT_S + 5, waits=None, **facts):
    """Report that all other ranks have waited for the `late` ones."""
    workers = job.generation.ranks
    event = GroupTimedOut(
        waits=RanksStalled(generation=job.generation.number, **(waits or {})),
        waiting=tuple(worker for rank, worker in enumerate(workers) if rank not in late),
        absent=tuple(workers[rank] for rank in late),
        timeout_s=TIMEOUT_S,
        waited_s=waited_s,
        absent_stacks="Stack of the absent rank",
    )
    return job.send(replace(event, **facts))


def hang(job, rank, **facts):
    """Let a rank hang until the timeout. Returns the actions."""
    job.advance_time(TIMEOUT_S + 5)
    return time_out(job, [rank], **facts)


def with_checkpoints():
    job = CheckpointingJob(spares=1, transparent=True, redundancy="off").find()
    job.send(ModeChosen(worker=0, mode="transparent"))
    job.start_ranks().train(10)
    for rank in range(2):
        job.send(StateDescribed(worker=rank, rank=rank, step=2, shard="a", place="a"))
    return job


def expired(actions):
    return [action.worker for action in of(ExpireTimeout, actions)]


@pytest.mark.parametrize("effect", sorted(set(TimeoutEffect) - {TimeoutEffect.IS_CAUGHT}))
def test_absent_rank_is_replaced_and_named(effect):
    job = with_shards("aa")
    [kill] = of(KillWorker, hang(job, 1, effect=effect))
    assert kill.worker == 1 and kill.is_hung and not expired(job.past)
    assert (
        "rank 1: worker 1 is considered failed" in job.log_text() and "Stack of the absent" in job.log_text()
    )
    assert job.machine.state.incident.evidence["suspicion"]["timed_out"]


def test_hang_that_recurs_is_blamed_on_the_absent_rank():
    job = with_shards("aa")
    hang(job, 1)
    replace_killed(job)
    assert expired(hang(job, 1)) == [0] and killed(job) == [1]
    job.send(ScriptFailed(worker=0, summary="RuntimeError: Timed out", traceback="", step=5))
    job.die(0, status=1)
    [end] = job.persisted("end")
    assert end["reason"] == "rank 1 hung at step 5, and the script failed: RuntimeError: Timed out"


def test_hang_that_recurs_ends_the_job_after_a_save():
    job = with_checkpoints()
    hang(job, 1)
    replace_killed(job)
    hang(job, 1)
    assert killed(job) == [1, 2] and not expired(job.past)
    job.send(CheckpointOffered(worker=0, step=10, lineage="l"))
    request = of(RescueCheckpoint, job.last)[-1]
    for rank in request.ranks:
        job.write(request.name, 10, rank, worker=0)
    job.commit()
    [end] = job.persisted("end")
    assert end["exit_code"] == 1 and "step 10 is saved" in end["reason"]
    assert end["reason"].startswith("rank 1 hung at step 10, and a replacement has not helped")


def test_job_that_may_not_need_the_late_rank_is_not_ended():
    job = with_checkpoints()
    hang(job, 1, effect=TimeoutEffect.ENDS_PROTECTION)
    replace_killed(job)
    assert expired(hang(job, 1, effect=TimeoutEffect.ENDS_PROTECTION)) == [0] and killed(job) == [1]


def test_timeout_that_the_script_catches_expires_at_once():
    job = with_checkpoints()
    assert expired(hang(job, 1, effect=TimeoutEffect.IS_CAUGHT)) == [0] and not killed(job)


def test_rank_that_hangs_at_a_later_step_is_replaced_again():
    job = with_shards("aa", spares=2)
    hang(job, 1)
    replace_killed(job)
    job.resume_all(6)
    assert of(KillWorker, hang(job, 1))


def test_only_two_ranks_are_replaced_at_one_step():
    job = with_shards("aaaa", spares=3)
    for rank in (1, 2):
        job.advance_time(4 * TIMEOUT_S)
        assert of(KillWorker, time_out(job, [rank], waited_s=4 * TIMEOUT_S))
        replace_killed(job)
    assert expired(time_out(job, [3], waited_s=4 * TIMEOUT_S))


@pytest.mark.parametrize("config", [{"hang_timeout_s": 0.0}, {"spares": 0, "max_restarts": 0}, {}])
def test_timeout_expires_if_the_rank_may_not_be_replaced(config):
    job = with_shards("aa", **config)
    if not config:
        job.send(SelfCheckFailed(worker=0, check=SCRIPT, reason="it holds a lock"))
    assert expired(hang(job, 1)) == [0] and not killed(job)


def test_rank_whose_gpu_waits_for_another_is_not_hung():
    job = with_shards("aa")
    hang(job, 1, waits={"in_collective_s": {1: TIMEOUT_S}})
    assert not killed(job)


def test_job_ends_if_no_waiting_rank_could_notice_the_expiry():
    job = with_shards("aa", spares=0, max_restarts=0)
    hang(job, 1, waits={"holding_gil_s": {0: TIMEOUT_S}})
    [end] = job.persisted("end")
    assert end["reason"] == "rank 1 hung at step 5, and cannot be replaced"


def test_report_about_an_earlier_generation_is_ignored():
    job = with_shards("aaa")
    kill_rank(job, 2)
    replace_killed(job)
    event = GroupTimedOut(
        waits=RanksStalled(generation=0), waiting=(0,), absent=(1,), timeout_s=1, waited_s=1e6
    )
    assert not job.send(event)


def switching():
    """Return a job of three replicas, in which rank 1 is to migrate from worker 1 to worker 3 at the next step."""
    job = transparent_job()
    for rank in range(3):
        job.send(StateDescribed(worker=rank, rank=rank, step=2, shard="a", place="a"))
    ready(job, prepare(job, 1))
    job.advance_time(TIMEOUT_S)
    assert job.machine.state.moves.pending
    return job


@pytest.mark.parametrize("hung", [0, 1])
def test_hang_ends_the_wait_for_a_migrations_switch(hung):
    job = switching()
    time_out(job, [], absent=(hung,), waiting=(2,))
    job.die(hung)
    job.advance_time(0.1)
    wait_for_ranks(job)
    assert (
        killed(job) == [hung] and hung not in job.generation.members and not job.machine.state.moves.pending
    )


def test_stuck_collective_forces_a_migrations_switch():
    job = switching()
    [announced] = of(Announce, time_out(job, [], waiting=(0, 1, 2), lacks_nobody=True))
    assert not announced.ahead and not expired(job.past)


# ---- allowances ----


def assert_allowed(job, allowance_s, **facts):
    before = killed(job)
    time_out(job, [1], waited_s=TIMEOUT_S + allowance_s - 10, **facts)
    assert killed(job) == before and not expired(job.past)
    time_out(job, [1], waited_s=TIMEOUT_S + allowance_s + 10, **facts)
    assert killed(job) == [*before, job.machine.state.incident.victims[-1].worker]


def test_replacement_may_repeat_a_long_evaluation():
    job = with_shards("aa", spares=2)
    job.advance_time(7200)
    kill_rank(job, 1)
    replace_killed(job)
    job.send(Progressed(worker=0, generation=1, step=6, published=6))  # the vote has published a step
    assert_allowed(job, 2 * 7200)


def test_generation_that_timed_out_is_no_work_to_repeat():
    job = with_shards("aa", spares=2)
    job.advance_time(100)
    kill_rank(job, 1)
    job.advance_time(600)
    report_failure(job, 0)
    job.advance_time(1)
    replace_killed(job)
    assert_allowed(job, 2 * 100)


def test_later_controller_allows_the_setup_timeout_for_repeated_work():
    old = with_shards("aa", spares=2)
    kill_rank(old, 1)
    job = after_controller_restart(old)
    for rank, worker in enumerate(job.generation.ranks):
        job.send(StateDescribed(worker=worker, rank=rank, step=2, shard="a", place="a"))
    replace_killed(job)
    assert_allowed(job, 3600)


@pytest.mark.parametrize("facts", [{"is_held_by_keepstep": True}, {"unanswered": ("here",)}])
def test_wait_that_is_not_the_scripts_gets_the_setup_timeout(facts):
    assert_allowed(with_shards("aa"), 3600, **facts)


def test_stopped_rank_is_given_up_instead_of_the_one_that_seems_absent():
    job = with_shards("ab")
    job.send(WorkerSuspected(worker=0, reason="stopped", evidence={"state": "T"}))
    job.advance_time(60)
    time_out(job, [1])
    assert killed(job) == [0]


# ---- replacements that never get their state ----


@pytest.mark.parametrize(("config", "limit_s"), [({}, 3600), ({"members_timeout_s": 5000.0}, 10_000)])
def test_replacement_that_hangs_in_its_restore_is_replaced(config, limit_s):
    job = with_shards("aa", spares=2, **config)
    kill_rank(job, 1)
    report_plan(job, 0, 5)
    job.advance_time(limit_s - 10)
    time_out(job, [1], waited_s=limit_s - 10)
    assert not killed(job) and not expired(job.past)
    job.advance_time(20)
    assert killed(job) == [2] and "has not restored its rank" in job.log_text()


def test_replacement_with_its_state_has_no_such_deadline():
    job = with_shards("aa")
    kill_rank(job, 1)
    replace_killed(job)
    job.advance_time(100_000)
    assert not killed(job)


def test_job_without_a_survivor_is_saved_if_all_warm_ups_hang_twice():
    job = kill_all(sharded(max_restarts=10))
    for _ in range(2):
        wait_for_ranks(job)
        job.advance_time(3610)
        for worker in job.machine.state.members.alive():
            if not worker.active:
                job.die(worker.number)
        job.advance_time(1)
    assert killed(job) == [2, 3, 4, 5] and of(SaveFromMemory, job.past)
