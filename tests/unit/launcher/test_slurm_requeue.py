"""Requeuing a Slurm job over several runs, with real checkpoints and a stand-in for Slurm."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from keepstep.launcher.slurm.attempt import SlurmAttempt
from keepstep.launcher.slurm.requeue import requeue
from keepstep.ledger.checkpoints import abandon
from keepstep.platforms.slurm import jobs
from tests.support.checkpoints import save


class QueuedJob:
    """A Slurm job whose runs end at their time limit."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.checkpoints = folder / "checkpoints"
        self.restarts = 0
        self.lines: list[str] = []

    def describe(self, job: str) -> jobs.JobRecord:
        return jobs.JobRecord(
            state="RUNNING", reason="", restarts=self.restarts, nodes=(), script_killed=False, preempted=False
        )

    def requeue(self, job: str) -> None:
        self.restarts += 1

    def run(self, saves_step: int | None = None, weight: float = 0.0) -> bool:
        """Run once, and return whether the job is requeued."""
        attempt = SlurmAttempt(
            job="7",
            restarts=self.restarts,
            run_dir=str(self.folder),
            batch_host="n1",
            nodes=["n1"],
            training_nodes=1,
            requeue=True,
            checkpoint_dir=str(self.checkpoints),
            failover_s=0.0,
            save_s=1.0,
            agent_flags=[],
            labels={},
        )
        attempt.save("token")
        if saves_step is not None:
            save(self.checkpoints, saves_step, [{"weight": torch.tensor([weight])}], f"run{self.restarts}")
        return requeue(attempt, "the time limit is near", lambda line, level: self.lines.append(line))


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> QueuedJob:
    job = QueuedJob(tmp_path)
    monkeypatch.setattr(jobs, "describe", job.describe)
    monkeypatch.setattr(jobs, "requeue", job.requeue)
    return job


@pytest.mark.parametrize("steps", [(28, 49, 64, 12), (20, 14, 8, 3), (5, 5, 5, 5, 5)])
def test_job_that_numbers_its_steps_from_0_again_is_requeued(job: QueuedJob, steps: tuple[int, ...]) -> None:
    assert all(job.run(step) for step in steps), job.lines


def test_job_is_requeued_after_resizes(job: QueuedJob) -> None:
    for step in (40, 30, 20, 10):
        abandon(job.checkpoints)
        assert job.run(step), job.lines


def test_third_run_in_a_row_without_a_checkpoint_is_the_last(job: QueuedJob) -> None:
    assert all(job.run(step) for step in (None, None, 5, None, None))
    assert not job.run()
    assert job.lines[-1].endswith("not requeued: 3 runs in a row saved no new checkpoint")


def test_checkpoints_that_a_resume_skips_for_nan_are_no_progress(job: QueuedJob) -> None:
    assert job.run(5)
    assert [job.run(step, float("nan")) for step in (10, 11, 12)] == [True, True, False]


def test_job_with_nan_in_all_checkpoints_is_requeued(job: QueuedJob) -> None:
    assert all(job.run(step, float("nan")) for step in (5, 10, 15, 20))
