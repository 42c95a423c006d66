"""`--require-protection` in both modes."""

from __future__ import annotations

import pytest

from keepstep.core.actions import EndJob
from keepstep.core.events import FingerprintTaken, SelfCheckFailed, WorkerFinished
from keepstep.core.failure_reports import STARTUP
from keepstep.exit_codes import EXIT_UNPROTECTED
from tests.unit.core import harness, transparent_job
from tests.unit.core.harness import Job, of

both_modes = pytest.mark.parametrize("training", [harness.training, transparent_job.training])


def refusal(job: Job) -> str:
    [end] = of(EndJob, job.past)
    assert end.exit_code == EXIT_UNPROTECTED and "--require-protection" in end.reason
    return end.reason


@both_modes
def test_a_protected_job_recovers_and_succeeds(training) -> None:
    job = training(world_size=2, require_protection=True)
    job.advance_time(86_400)
    transparent_job.kill_rank(job, 1)
    job.resume_all(6)
    for worker in job.generation.ranks:
        job.send(WorkerFinished(worker=worker, step=9))
        job.die(worker, status=0)
    assert of(EndJob, job.past)[0].exit_code == 0


@both_modes
def test_a_job_that_becomes_unprotected_ends_with_the_reason(training) -> None:
    job = training(require_protection=True)
    job.send(SelfCheckFailed(worker=1, check="record", reason="main().lock cannot be captured"))
    assert "main().lock" in refusal(job)


@both_modes
def test_a_shard_without_a_replica_ends_the_job(training) -> None:
    job = training(world_size=2, require_protection=True, redundancy="off")
    for rank in (0, 1):
        job.send(FingerprintTaken(worker=rank, rank=rank, step=2, shard=f"shard {rank}", digest=""))
    assert "no replica" in refusal(job)


def test_a_job_that_cannot_use_transparent_mode_ends_at_once() -> None:
    job = transparent_job.launched(require_protection=True)
    job.send(SelfCheckFailed(worker=0, check=STARTUP, reason="unknown Python"))
    assert "unknown Python" in refusal(job)


@pytest.mark.parametrize("start", [transparent_job.launched, transparent_job.in_setup])
def test_a_job_that_succeeds_without_a_protected_step_fails(start) -> None:
    job = start(require_protection=True)
    for worker in (0, 1):
        job.die(worker, status=0)
    assert "never protected" in refusal(job)


def test_a_job_that_stays_unprotected_ends_after_the_setup_timeout() -> None:
    job = transparent_job.launched(require_protection=True, setup_timeout_s=100.0)
    assert not of(EndJob, job.advance_time(99))
    job.advance_time(2)
    assert "neither init_process_group nor keepstep.init() within 100 s" in refusal(job)
