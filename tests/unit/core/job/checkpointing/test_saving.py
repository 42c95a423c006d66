"""When saves are requested, committed, abandoned and retried."""

from dataclasses import replace
from itertools import product

import pytest

from keepstep.core.actions import (
    CommitCheckpoint,
    DiscardCheckpoint,
    EndJob,
    KillWorker,
    Persist,
    SaveCheckpoint,
)
from keepstep.core.checkpoints import barrier
from keepstep.core.checkpoints.barrier import BarrierRequest
from keepstep.core.checkpoints.types import TrainingProgress
from keepstep.core.events import AgentJoined, FingerprintTaken, WorkerFinished
from keepstep.core.job.machine import JobMachine
from tests.unit.core.checkpointing_job import SPEC, CheckpointingJob, training
from tests.unit.core.harness import of


def requests(job, seconds):
    return {one.serial for one in of(SaveCheckpoint, job.advance_time(seconds))}


@pytest.mark.parametrize("generation", [0, 7])
def test_barrier_prefers_a_planned_switch_and_then_a_stop(generation):
    for ranks in product(product((0, generation + 1), BarrierRequest), repeat=3):
        reduced = max(barrier.encode(generation, *rank) for rank in ranks)
        planned, request = (max(column) for column in zip(*ranks, strict=True))
        assert reduced == 0 or reduced > generation
        assert barrier.decode(generation, reduced) == (planned, BarrierRequest.NONE if planned else request)


def test_one_save_runs_at_a_time_and_commits_once_all_ranks_have_written():
    job = training()
    assert not requests(job, 99)
    assert len(requests(job, 10)) == 1  # repeated under one serial
    name = job.begin_save(12)
    job.write(name, 12, 0, bytes=5)
    job.write(name, 12, 0, bytes=5)  # resent
    assert not requests(job, 300) and not of(CommitCheckpoint, job.past)
    assert of(CommitCheckpoint, job.write(name, 12, 1, bytes=6))
    assert of(CommitCheckpoint, job.advance_time(6))  # repeated until it is answered
    job.commit()
    assert [(note["step"], note["bytes"]) for note in job.notes("saved")] == [(12, 11)]
    assert of(SaveCheckpoint, job.last)


def test_step_interval_is_left_to_the_rank():
    job = training(replace(SPEC, every_s=0.0, every_steps=50))
    assert of(SaveCheckpoint, job.past)[-1].multiple_of == 50


@pytest.mark.parametrize("fault", ["full disk", "other lineage", "commit", "timeout", "death"])
def test_failed_save_is_counted_deleted_and_retried(fault):
    job = training(spares=1)
    job.advance_time(100)
    name = job.begin_save(12)
    job.write(name, 12, 0, error="No space left on device" if fault == "full disk" else "")
    if fault == "timeout":
        job.advance_time(600)
    elif fault == "death":
        job.die(1)
        job.advance_time(1)
        job.resume_all(13)
    else:
        job.write(name, 12, 1, lineage="other" if fault == "other lineage" else "l")
        assert bool(of(CommitCheckpoint, job.past)) == (fault == "commit")
        if fault == "commit":
            job.commit("Input/output error")
    status = job.machine.snapshot()["checkpoints"]
    assert (status["failed"], status["saved"]) == (1, 0) and status["last_error"] in job.log_text()
    assert [one.name for one in of(DiscardCheckpoint, job.past)] == [name]
    assert not requests(job, 25) and requests(job, 10)
    job.save(20)
    assert not job.machine.snapshot()["checkpoints"]["last_error"]
    assert not of(EndJob, job.past) and not of(KillWorker, job.past)


@pytest.mark.parametrize(
    ("stall_s", "seconds", "losses", "expected_s"),
    [(10, 0, 0, 1315), (10, 0, 3, 657), (0.001, 0, 0, 60), (1, 500, 0, 1000), (1e4, 0, 0, 4 * 3600)],
)
def test_auto_interval_follows_the_cost_and_the_failure_rate(stall_s, seconds, losses, expected_s):
    job = CheckpointingJob(replace(SPEC, every_s=0.0))
    job.find(progress=TrainingProgress(losses=losses)).start_ranks().train(10)
    assert not requests(job, 59) and requests(job, 2)
    job.save(12, stall_s=stall_s, seconds=seconds)
    assert job.machine.snapshot()["checkpoints"]["interval_s"] == pytest.approx(expected_s, rel=0.01)


def test_diverged_replicas_do_not_replace_good_checkpoints():
    job = training()
    for rank in range(2):
        job.send(FingerprintTaken(worker=rank, rank=rank, step=2, shard="s", digest=str(rank)))
    assert not requests(job, 1000)
    assert job.log_text().count("no checkpoints are saved") == 1


def test_finished_job_waits_for_its_last_commit():
    job = training()
    job.advance_time(100)
    name = job.begin_save(12)
    for rank in range(2):
        job.write(name, 12, rank)
        job.send(WorkerFinished(worker=rank, step=12))
        job.die(rank, 0)
    assert not of(EndJob, job.advance_time(20))
    assert of(EndJob, job.commit()) and job.notes("saved")


def test_restarted_controller_keeps_the_totals_and_completes_the_open_save():
    job = training()
    job.advance_time(100)
    first = job.save(12)
    job.advance_time(100)
    second = job.begin_save(20)
    job.machine = JobMachine.resume(job.machine.config, of(Persist, job.past))
    job.send(AgentJoined(node="node0", slots=2, workers=(0, 1)))
    job.write(first, 12, 0)  # workers resend their last reports
    for rank in range(2):
        job.write(second, 20, rank)
    job.commit()
    status = job.machine.snapshot()["checkpoints"]
    assert (status["saved"], status["failed"], status["newest"]["step"]) == (2, 0, 20)
