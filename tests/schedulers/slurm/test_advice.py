"""What the status and the output of a submitted job say while it waits in the queue, and after its end."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.integration.slurm import NODES, Slurm
from tests.schedulers.slurm.submitted import WAIT_S, Submitted
from tests.support.advice import SCRIPT, advised
from tests.support.job import KEEPSTEP

pytestmark = [pytest.mark.root, pytest.mark.integration, pytest.mark.timeout(900)]

RESUME = "to resume in a new Slurm job, pass"


def shown(job: Submitted) -> str:
    command = [*KEEPSTEP, "status", str(job.run)]
    done = subprocess.run(
        command, env=job.lab.environment, capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    return done.stdout + done.stderr


def train(job: Submitted) -> None:
    first = job.wait_for(lambda: job.status().get("published"), "training")
    job.wait_for(lambda: job.status().get("published", 0) > first, "a step")


def wait_in_queue(job: Submitted, restarts: int) -> str:
    job.wait_for(
        lambda: (job.field("Restarts"), job.field("JobState")) == (str(restarts), "PENDING"), "a requeue"
    )
    text = shown(job)
    assert text.startswith("demo  requeued") and "do not submit it again" in text, text
    assert RESUME not in text + job.output() and "same command" not in text + job.output(), job.output()
    return text


def test_job_is_shown_as_requeued_until_it_is_cancelled_and_then_resumes_as_advised(
    lab: Slurm, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    lab.run("scontrol", "update", "PartitionName=spot", "GraceTime=0", "State=DOWN")
    job = Submitted.start(lab, tmp_path, "--partition", "spot", "train.py")
    assert f"Slurm job {job.id} has not started training yet (PENDING" in shown(job)
    lab.run("scontrol", "update", "PartitionName=spot", "State=UP")
    train(job)
    lab.run("scancel", "--batch", "--signal=USR1", job.id)
    assert "stopped because the time limit is near; step" in wait_in_queue(job, 1)

    job.wait_for_requeue(1)
    train(job)
    lab.run("sbatch", f"--nodes={NODES}", "--exclusive", "--output=/dev/null", "--wrap", "true")
    wait_in_queue(job, 2)

    lab.run("scancel", job.id)
    assert job.wait_for_end() == "CANCELLED"
    text = shown(job)
    assert text.startswith("demo  stopped"), text
    resumed = Submitted.start(lab, tmp_path, *advised(text, RESUME), "train.py")
    note = resumed.wait_for(lambda: (resumed.status().get("checkpoints") or {}).get("resumed"), "the resume")
    assert f"step {note['step']} is saved" in text

    train(resumed)
    lab.run("scancel", resumed.id)
    assert resumed.wait_for_end() == "CANCELLED"
    assert advised(resumed.output(), RESUME) == advised(shown(resumed), RESUME) == advised(text, RESUME)
