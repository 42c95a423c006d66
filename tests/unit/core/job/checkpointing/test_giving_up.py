"""A job that Keepstep gives up on saves its last step, or counts the steps as lost."""

import pytest

from keepstep.core.actions import EndJob, Persist, RefuseRetry, RescueCheckpoint
from keepstep.core.events import (
    AgentJoined,
    CheckpointOffered,
    ExceptionRaised,
    FailureReported,
    ModeChosen,
    RestoreFailed,
    ScriptFailed,
    StateDescribed,
    StopRequested,
)
from keepstep.core.job.machine import JobMachine
from keepstep.core.state.incident import loss_is_upper_bound
from keepstep.exit_codes import EXIT_UNPROTECTED
from tests.unit.core.checkpointing_job import CheckpointingJob, stored
from tests.unit.core.harness import of
from tests.unit.core.transparent_job import kill_rank, replace_killed, wait_for_ranks

STEP = 10


def training(mode="transparent", shards="aa", saved_step=0, **config):
    if "max_restarts" not in config:
        config["default_restart_budget"] = True
    job = CheckpointingJob(spares=1, transparent=mode == "transparent", redundancy="off", **config).find()
    job.send(ModeChosen(worker=0, mode=mode))
    job.start_ranks().advance_time(0.1)
    wait_for_ranks(job)
    job.train(3)
    for rank, shard in enumerate(shards):
        job.send(StateDescribed(worker=rank, rank=rank, step=2, shard=shard, place=shard))
    if saved_step:
        job.advance_time(101)
        job.save(saved_step)
    return job.train(STEP)


def raise_in(job, *ranks, **facts):
    for rank in ranks:
        job.send(
            ExceptionRaised(
                worker=job.generation.ranks[rank], summary="OOM", traceback="", step=STEP, **facts
            )
        )
    job.advance_time(4)


def recurring_exception(job):
    raise_in(job, 1)
    replace_killed(job)
    raise_in(job, 1)


def exception_on_all_ranks(job):
    raise_in(job, 0, 1)


def error_without_retry(job):
    job.send(ScriptFailed(worker=1, summary="timed out", traceback=""))
    job.die(1, status=1)


def failed_warm_ups(job):
    kill_rank(job, 1)
    for _ in range(3):
        wait_for_ranks(job)
        job.die(job.generation.ranks[1], status=1)


def recurring_crash(job):
    for _ in range(2):
        kill_rank(job, 1)
        replace_killed(job)
    kill_rank(job, 1)


def failed_generations(job):
    for _ in range(30):
        job.send(
            FailureReported(
                worker=job.generation.ranks[0], generation=job.generation.number, reason="timeout"
            )
        )
        job.advance_time(11)
        if job.state.checkpoints.last or job.state.lifecycle.over:
            return
        replace_killed(job)


def unusable_snapshot(job):
    kill_rank(job, 1)
    job.send(RestoreFailed(worker=2, rank=1, reason="another shape"))


def use_up_restarts(job):
    """Leave only the two restarts that replace the workers whose warm-up fails."""
    job.state.restarts.counted = job.state.config.max_restarts - 2
    job.state.restarts.last_s = job.now_s
    job.state.restarts.last_step = STEP


def serve_save(job, error=""):
    assert of(RescueCheckpoint, job.past) and not of(RefuseRetry, job.past), job.log_text()
    for request in of(RescueCheckpoint, job.past):
        job.send(CheckpointOffered(worker=request.worker, step=STEP, lineage="l"))
    orders = [order for order in of(RescueCheckpoint, job.past) if order.name]
    for order in orders:
        for rank in order.ranks:
            job.write(order.name, STEP, rank, worker=order.worker, error=error)
    if orders and not error:
        job.commit()


def end_of(job):
    job.advance_time(60)
    [end] = job.persisted("end")
    return end


@pytest.mark.parametrize(("error", "lost"), [("", 0), ("No space left on device", STEP)])
@pytest.mark.parametrize(
    ("mode", "fault"),
    [
        ("transparent", recurring_exception),
        ("transparent", exception_on_all_ranks),
        ("transparent", error_without_retry),
        ("transparent", failed_warm_ups),
        ("transparent", recurring_crash),
        ("transparent", failed_generations),
        ("model-aware", recurring_exception),
        ("model-aware", error_without_retry),
        ("model-aware", recurring_crash),
    ],
)
def test_steps_are_saved_or_counted(mode, fault, error, lost):
    # A failed recovery restarts the ranks if the budget allows it.
    job = training(mode, **{"max_restarts": 0} if fault is failed_generations else {})
    if fault is failed_warm_ups:
        use_up_restarts(job)
    fault(job)
    serve_save(job, error)
    end = end_of(job)
    assert end.get("unsaved_steps", 0) == lost
    assert ("the same command resumes" in end["reason"]) == (not lost)
    assert all(incident["steps_lost"] == lost for incident in job.persisted("incident_closed"))


def test_ranks_that_raised_run_their_exit_handlers_after_the_save():
    job = training()
    exception_on_all_ranks(job)
    serve_save(job)
    assert len(of(RefuseRetry, job.past)) == 2 and not of(EndJob, job.past)


def test_mirror_of_a_failed_update_is_not_saved():
    job = training(shards="ab")
    error_without_retry(job)
    serve_save(job)
    assert end_of(job)["unsaved_steps"] == STEP


def test_snapshot_that_has_failed_is_saved_without_a_promise():
    job = training()
    unusable_snapshot(job)
    serve_save(job)
    assert "a resume may fail in the same way, so its steps may be lost" in end_of(job)["reason"]
    [incident] = job.persisted("incident_closed")
    assert incident["steps_lost"] == STEP and loss_is_upper_bound(incident["evidence"])


def test_stop_promises_no_resume_of_a_state_that_a_drill_could_not_restore():
    job = training()
    job.state.verification.unrestorable[1] = "it has no builtin exit"
    job.send(StopRequested(signal="SIGTERM"))
    job.advance_time(20)
    serve_save(job)
    reason = end_of(job)["reason"]
    assert "is saved, but a resume may fail" in reason and "same command" not in reason


@pytest.mark.parametrize("fault", [recurring_exception, error_without_retry, recurring_crash])
def test_only_an_error_of_the_script_must_be_fixed_before_a_resume(fault):
    job = training()
    fault(job)
    serve_save(job)
    assert ("once the error's cause is gone" in end_of(job)["reason"]) == (fault is not recurring_crash)


def test_steps_of_a_rollback_stay_lost_if_the_job_then_ends():
    job = training(saved_step=6)
    unusable_snapshot(job)
    assert not of(RescueCheckpoint, job.past)
    job.find(stored(6, mode="transparent")).start_ranks()
    job.send(StopRequested(hard=True))
    end_of(job)
    assert job.persisted("incident_closed")[0]["steps_lost"] == STEP - 6


@pytest.mark.parametrize("fault", [failed_warm_ups, failed_generations])
def test_rollback_saves_first(fault):
    job = training(saved_step=6, max_restarts=9)
    fault(job)
    serve_save(job)
    job.find(stored(STEP, mode="transparent")).start_ranks().resume_all(STEP + 1)
    assert job.persisted("incident_closed")[0]["steps_lost"] == 0


@pytest.mark.parametrize("fault", [failed_warm_ups, failed_generations])
def test_job_without_an_earlier_checkpoint_restarts_from_its_last_save(fault):
    job = training()
    fault(job)
    serve_save(job)
    job.find(stored(STEP, mode="transparent")).start_ranks().resume_all(STEP + 1)
    assert job.persisted("incident_closed")[0]["steps_lost"] == 0 and not of(EndJob, job.past)


@pytest.mark.parametrize("hardware", [False, True])
def test_outage_on_all_ranks_restarts_them_for_free(hardware):
    job = training(max_restarts=0)
    for attempt in range(5):
        raise_in(job, 0, 1, storage_error="Stale file handle", hardware=hardware)
        if attempt == 0:
            serve_save(job)
        job.advance_time(61)
        job.find(stored(STEP, mode="transparent")).start_ranks()
    job.resume_all(STEP + 1)
    assert job.persisted("incident_closed")[0]["steps_lost"] == 0 and not of(EndJob, job.past)


def test_stop_during_the_save_prevents_the_restart():
    job = training(max_restarts=3)
    recurring_exception(job)
    job.send(StopRequested(signal="SIGTERM"))
    serve_save(job)
    assert "is saved" in end_of(job)["reason"]


def test_required_protection_saves_first():
    job = training(shards="", require_protection=True)
    for rank, shard in enumerate("ab"):
        job.send(StateDescribed(worker=rank, rank=rank, step=2, shard=shard, place=shard))
    job.save(STEP + 1)
    end = end_of(job)
    assert end["exit_code"] == EXIT_UNPROTECTED and "is saved" in end["reason"]


def test_new_controller_completes_the_save():
    job = training()
    use_up_restarts(job)
    failed_warm_ups(job)
    job.machine = JobMachine.resume(job.machine.config, of(Persist, job.past))
    job.past.clear()
    job.send(AgentJoined(node="node0", peer="node0:1", slots=3, workers=(0,)))
    serve_save(job)
    assert "is saved" in end_of(job)["reason"]


@pytest.mark.parametrize("has_loaded", [False, True])
def test_stop_after_a_resume_saves_steps_that_are_not_reported_yet(has_loaded):
    job = CheckpointingJob(transparent=True).find(stored(STEP, mode="transparent"))
    job.send(ModeChosen(worker=0, mode="transparent"))
    job.start_ranks(load=has_loaded).send(StopRequested(signal="SIGTERM"))
    if has_loaded:
        job.save(STEP + 2)
    assert ("is saved" in end_of(job)["reason"]) == has_loaded
