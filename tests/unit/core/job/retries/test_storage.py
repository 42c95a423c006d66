"""Warm-ups that fail on storage are repeated until the setup's timeout, at no cost."""

from __future__ import annotations

import pytest

from keepstep.core.actions import EndJob, FindCheckpoints, StartWorker
from keepstep.core.events import AgentJoined, ExceptionRaised, MigrationRequested, StorageFailed
from keepstep.core.job.retries.storage import MAX_PAUSE_S
from keepstep.exit_codes import EXIT_RESTART_IN_PLACE, EXIT_TEMPFAIL
from tests.unit.core.checkpointing_job import CheckpointingJob, stored
from tests.unit.core.harness import of
from tests.unit.core.transparent_job import (
    after_controller_restart,
    finish_drill,
    kill_rank,
    killed,
    pass_census,
    replace_killed,
    training,
    wait_for_ranks,
    with_shards,
)

ERROR = "FileNotFoundError: data/shard-0.pt"


def await_attempt(job):
    """Let the killed workers exit, and return the seconds until the next one starts or the job ends."""
    began_s = job.now_s
    members = job.machine.state.members
    for worker in members.alive():
        if not worker.active:
            job.die(worker.number)
    while not (members.starting() or job.machine.state.lifecycle.over):
        assert job.now_s - began_s <= MAX_PAUSE_S + 1
        job.advance_time(1.0)
    return job.now_s - began_s


def fail(job, worker):
    job.send(StorageFailed(worker=worker, summary=ERROR))
    return await_attempt(job)


def newest_worker(job):
    return of(StartWorker, job.past)[-1].worker


def assert_recovers_for_free(job):
    wait_for_ranks(job)
    job.resume_all(6)
    [incident] = job.persisted("incident_closed")
    assert (incident["resolution"], incident["steps_lost"]) == ("rebuilt", 0)
    assert job.machine.state.restarts.counted == 0
    assert job.machine.snapshot()["waiting"] is None


@pytest.mark.parametrize("reaches_init", [True, False])
def test_replacement_is_retried_with_growing_pauses(reaches_init):
    job = training(spares=2, max_restarts=0)
    kill_rank(job, 1)
    pauses_s = [fail(job, 2)]
    for _ in range(25):
        if reaches_init:
            wait_for_ranks(job)
            assert ERROR in job.machine.snapshot()["waiting"]["for"]
        pauses_s.append(fail(job, newest_worker(job)))
    assert pauses_s[0] < pauses_s[5] < pauses_s[-1]
    assert_recovers_for_free(job)
    assert [spare.number for spare in job.machine.state.spares()] == [3]


def test_job_ends_at_the_setup_timeout():
    job = training(setup_timeout_s=100.0)
    kill_rank(job, 1)
    waited_s = 0.0
    while not of(EndJob, job.past):
        waited_s += fail(job, newest_worker(job))
    [end] = of(EndJob, job.past)
    assert waited_s == pytest.approx(100, abs=2)
    assert end.exit_code == EXIT_TEMPFAIL and ERROR in end.reason
    assert job.persisted("end")[0]["cause"] == "storage_failed"


def test_other_failures_during_an_outage_still_end_the_job():
    job = training()
    kill_rank(job, 1)
    fail(job, 2)
    for _ in range(3):
        wait_for_ranks(job)
        job.die(job.generation.ranks[1], status=1)
    assert "during its warm-up" in of(EndJob, job.past)[0].reason


def test_restart_in_place_is_retried_on_its_slot():
    job = training(world_size=4, max_restarts=0)
    kill_rank(job, 1)
    job.die(0, status=EXIT_RESTART_IN_PLACE)
    job.advance_time(0.1)
    for _ in range(5):
        fail(job, newest_worker(job))
    assert of(StartWorker, job.past)[-1].slot == 0
    assert_recovers_for_free(job)


def test_another_node_is_tried():
    job = training()
    job.send(AgentJoined(node="other", slots=1))
    kill_rank(job, 1)
    fail(job, 2)
    assert_recovers_for_free(job)
    assert job.machine.state.node_of_rank(1) == "other"


def test_retry_outlives_the_controller():
    old = training(max_restarts=0)
    kill_rank(old, 1)
    fail(old, 2)
    job = after_controller_restart(old)
    job.advance_time(0.1)
    fail(job, 3)
    assert_recovers_for_free(job)


@pytest.mark.parametrize("hardware", [False, True])
def test_repeated_step_is_retried_like_a_warm_up(hardware):
    job = with_shards("aa", max_restarts=0)
    error = {"summary": ERROR, "traceback": "", "step": 5, "storage_error": ERROR, "hardware": hardware}
    job.send(ExceptionRaised(worker=1, **error))
    job.advance_time(4)
    for _ in range(8):
        replace_killed(job)
        job.send(ExceptionRaised(worker=job.generation.ranks[1], **error))
        await_attempt(job)
    assert_recovers_for_free(job)


@pytest.mark.parametrize("rank_fails", [False, True])
def test_idle_spares_are_not_used_up(rank_fails):
    job = training(max_restarts=0)
    for _ in range(8):
        fail(job, newest_worker(job))
    status = job.machine.snapshot()
    assert status["state"] == "running" and ERROR in status["waiting"]["for"]
    if rank_fails:
        job.send(StorageFailed(worker=newest_worker(job), summary=ERROR))
        kill_rank(job, 1)
        wait_for_ranks(job)
        job.resume_all(6)
        await_attempt(job)
    wait_for_ranks(job)
    assert job.machine.state.spares() and job.machine.snapshot()["waiting"] is None
    assert job.machine.state.restarts.counted == 0


def test_migration_waits_without_harming_its_source():
    job = training()
    job.send(MigrationRequested(rank=1, reason="maintenance", by="user"))
    for _ in range(8):
        fail(job, newest_worker(job))
        wait_for_ranks(job)
    assert job.machine.state.moves.by_rank[1].target == newest_worker(job)
    assert 1 not in killed(job) and not job.persisted("incident")


def test_drills_turn_protection_off_only_after_the_setup_timeout():
    job = training()
    pass_census(job)
    for _ in range(5):
        finish_drill(job, "storage_failed", ERROR)
        job.advance_time(800)
        assert job.machine.snapshot()["protection"]["on"]
    finish_drill(job, "storage_failed", ERROR)
    assert ERROR in job.machine.snapshot()["protection"]["reason"]


def test_resume_is_retried_with_the_same_checkpoint():
    job = CheckpointingJob(transparent=True, expects_init=False, max_restarts=0)
    job.find(stored(7, mode="transparent"))
    for _ in range(5):
        job.start_ranks(load=False)
        fail(job, job.generation.ranks[1])
        assert ERROR in job.machine.snapshot()["waiting"]["for"]
    job.start_ranks()
    assert [note["step"] for note in job.notes("resumed")] == [7]
    assert len(of(FindCheckpoints, job.past)) == 1 and job.machine.snapshot()["waiting"] is None
