"""Which checkpoint a job loads, and how the lost steps are counted."""

import pytest

from keepstep.core.accounting.classify import classify
from keepstep.core.accounting.job_history import read_history
from keepstep.core.actions import EndJob, Persist, RecordProgress, StartWorker
from keepstep.core.checkpoints.types import TrainingProgress
from keepstep.core.events import (
    AgentJoined,
    CheckpointOffered,
    CheckpointRejected,
    CheckpointRestored,
    MirrorChanged,
    ModeChosen,
    ScriptFailed,
    StopRequested,
)
from keepstep.core.job.machine import JobMachine
from keepstep.exit_codes import EXIT_TEMPFAIL, EXIT_USAGE
from tests.unit.core.checkpointing_job import CheckpointingJob, stored, training
from tests.unit.core.harness import of

TRANSPARENT = {"transparent": True, "expects_init": False, "default_restart_budget": True}


def reject(job, *, damaged=True):
    name = job.generation.checkpoint
    job.send(
        CheckpointRejected(worker=job.generation.ranks[1], name=name, reason="it differs", damaged=damaged)
    )


def lose_all_ranks(job, step):
    for worker in job.generation.ranks:
        job.die(worker, step=step)
    job.advance_time(1)


def classified(job):
    lines = [(n, 1e9 + n, one.kind, one.body) for n, one in enumerate(of(Persist, job.past), 1)]
    return classify(read_history(lines, 1e9).failures[-1])


@pytest.mark.parametrize(
    ("progress", "lost", "text"),
    [
        (TrainingProgress(step=130, state="running"), 30, "cut off after step 130, at least 30 steps lost"),
        (TrainingProgress(step=100, state="running"), 0, "any steps after this one are lost"),
        (TrainingProgress(step=130, state="ended"), 30, "ended at step 130, 30 steps lost"),
        (TrainingProgress(step=100, state="ended"), 0, "no step was lost"),
        (TrainingProgress(step=130, state="finished"), 0, "already finished at step 130"),
        (None, 0, "resumed at step 100"),
    ],
)
def test_resume_continues_the_step_count_and_records_what_was_lost(progress, lost, text):
    job = CheckpointingJob()
    assert not of(StartWorker, job.past)
    job.find(stored(100), stored(50), progress=progress).start_ranks()
    assert (job.generation.checkpoint, job.generation.start_step) == ("old-100", 100)
    assert [note["steps_lost"] for note in job.notes("resumed")] == [lost] and text in job.log_text()
    assert job.train(101).machine.snapshot()["state"] == "setup"
    assert job.train(102).machine.snapshot()["state"] == "running"


def test_power_cut_before_the_first_checkpoint_is_counted():
    job = CheckpointingJob().find(progress=TrainingProgress(step=7)).start_ranks()
    assert [(note["step"], note["steps_lost"]) for note in job.notes("resumed")] == [(0, 7)]


def test_damaged_checkpoints_are_skipped_without_using_the_restart_budget():
    job = CheckpointingJob(max_restarts=0)
    listing = (stored(150, problem="bad manifest"), stored(100), stored(50))
    job.find(*listing, progress=TrainingProgress(step=160)).start_ranks(load=False)
    reject(job)
    assert not of(RecordProgress, job.past)  # the next listing still knows the step
    job.find(*listing, progress=TrainingProgress(step=160)).start_ranks()
    assert [note["name"] for note in job.notes("rejected")] == ["old-150", "old-100"]
    assert [(note["step"], note["steps_lost"]) for note in job.notes("resumed")] == [(50, 110)]


@pytest.mark.parametrize(
    "problem", ["damaged", "changed", "world size", "transparent", "aware", "unreadable"]
)
def test_job_never_starts_from_step_0_beside_checkpoints(problem):
    job = CheckpointingJob(**(TRANSPARENT if problem in ("aware", "world size") else {}))
    if problem == "unreadable":
        job.find(error="Permission denied")
    elif problem in ("world size", "transparent"):
        job.find(stored(100, world_size=4 if problem == "world size" else 2, mode="transparent"))
    elif problem == "aware":
        job.find(stored(100)).send(ModeChosen(worker=0, mode="transparent"))
    else:
        reject(job.find(stored(100)).start_ranks(load=False), damaged=problem == "damaged")
        job.find(stored(100))
    (end,) = of(EndJob, job.past)
    assert end.exit_code == EXIT_USAGE and "--checkpoint-dir" in end.reason
    assert not of(RecordProgress, job.past)


def test_directory_that_hangs_ends_the_start():
    job = CheckpointingJob()
    assert [end.exit_code for end in of(EndJob, job.advance_time(601))] == [EXIT_TEMPFAIL]


def test_rollback_loses_only_the_steps_since_the_checkpoint():
    job = CheckpointingJob().find(stored(100)).start_ranks().train(130)
    lose_all_ranks(job, 131)
    job.find(stored(100)).start_ranks().resume_all(101)
    assert [(note["reached"], note["steps_lost"]) for note in job.notes("rolled_back")] == [(131, 31)]
    found = classified(job)
    assert (found.steps_lost, found.at_most, found.resolved) == (31, False, False)


@pytest.mark.parametrize("redundancy", ["off", "mirror"])
def test_controller_that_returns_after_a_power_cut_rolls_back_outside_the_budget(redundancy):
    job = CheckpointingJob(nodes=2, max_restarts=0 if redundancy == "off" else 3, redundancy=redundancy)
    job.find(stored(100)).start_ranks().train(130)
    for rank, node in job.state.mirrors.assigned().items():
        job.send(MirrorChanged(worker=rank, rank=rank, node=node, covered_on=node))
    job.machine = JobMachine.resume(job.machine.config, of(Persist, job.past))
    job.state = job.machine.state
    for node in ("node0", "node1"):
        job.send(AgentJoined(node=node, slots=1, peer=f"{node}:1", mirrors=()))
        assert not of(StartWorker, job.advance_time(5))
    job.find(stored(100), progress=TrainingProgress(step=125)).start_ranks()
    assert [note["steps_lost"] for note in job.notes("rolled_back")] == [25]
    assert job.state.restarts.counted == 0


def test_job_that_ends_loses_only_the_steps_since_the_checkpoint():
    job = CheckpointingJob(max_restarts=0).find(stored(100)).start_ranks().train(130)
    lose_all_ranks(job, 130)
    assert job.persisted("incident_closed")[0]["steps_lost"] == classified(job).steps_lost == 30
    assert of(RecordProgress, job.past)[-1].progress.state == "ended"


def test_transparent_job_rolls_back_by_default_but_not_in_a_loop():
    checkpoint = stored(100, mode="transparent")
    job = CheckpointingJob(**TRANSPARENT).find(checkpoint).start_ranks()
    assert {(one.bootstrap, one.rank) for one in of(StartWorker, job.past)} == {("restart", None)}
    for attempt in range(4):  # each fails after a long time, but no further than the first
        job.train(130 - attempt).advance_time(700)
        lose_all_ranks(job, 130 - attempt)
        if attempt < 3:
            job.find(checkpoint).start_ranks().resume_all(101)
    assert len(job.notes("rolled_back")) == 3 and "restarted 3 times" in of(EndJob, job.past)[0].reason


def test_transparent_spare_starts_once_all_ranks_have_loaded():
    job = CheckpointingJob(**TRANSPARENT, spares=1).find(stored(100, mode="transparent"))
    job.start_ranks(load=False).advance_time(5)
    for worker in job.generation.ranks:
        assert len(of(StartWorker, job.past)) == 2
        job.send(CheckpointRestored(worker=worker, step=100))
    assert len(of(StartWorker, job.past)) == 3


def test_script_error_in_transparent_mode_is_not_retried_by_default():
    job = CheckpointingJob(**TRANSPARENT).find(stored(100, mode="transparent")).start_ranks().train(130)
    job.send(ScriptFailed(worker=0, summary="ValueError", traceback=""))
    job.die(0, 1)
    assert of(EndJob, job.send(CheckpointOffered(worker=1, step=None)))


def test_hard_stop_records_the_step_for_the_next_run():
    job = training()
    job.send(StopRequested(signal="SIGINT", hard=True))
    job.die(0, step=11)
    job.die(1, step=11)
    progress = of(RecordProgress, job.past)[-1].progress
    assert (progress.step, progress.state) == (11, "ended")


def test_rollback_skips_checkpoints_with_nan():
    job = training()
    lose_all_ranks(job, 10)
    job.find(stored(9, has_nan=True), stored(6), stored(3)).start_ranks()
    assert [note["step"] for note in job.notes("skipped") + job.notes("rolled_back")] == [9, 6]


def test_checkpoint_with_nan_is_loaded_if_no_other_is_usable():
    job = CheckpointingJob().find(
        stored(9, has_nan=True), stored(6, has_nan=True), stored(3, problem="damaged")
    )
    assert job.start_ranks().generation.checkpoint == "old-9" and not job.notes("skipped")
    assert "old-9 has NaN weights" in job.log_text()


def test_last_save_with_nan_promises_no_resume():
    job = training()
    job.send(StopRequested(signal="SIGTERM"))
    name = job.begin_save(11)
    for rank in range(2):
        job.write(name, 11, rank)
    job.commit(has_nan=True)
    for worker in range(2):
        job.die(worker, step=11)
    assert "a resume prefers an earlier checkpoint" in of(EndJob, job.past)[-1].reason
