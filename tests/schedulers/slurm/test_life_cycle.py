"""A submitted job ends COMPLETED and bit-identical after losing nodes, its batch host, or its time."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.integration.jobs import FinishedJob
from tests.integration.slurm import Slurm
from tests.schedulers.slurm.submitted import Submitted, kill_command, mark_down, power_off

pytestmark = [pytest.mark.root, pytest.mark.integration, pytest.mark.timeout(900)]


def test_lost_nodes_are_replenished_and_the_job_completes(
    lab: Slurm, baseline: FinishedJob, tmp_path: Path
) -> None:
    launcher = tmp_path / "train.sh"
    launcher.write_text(f'echo ran >> runs.txt\n{sys.executable} -m torch.distributed.run "$@"\n')
    job = Submitted.training(lab, tmp_path / "job", "--nodes", "2", "--spare-nodes", "1", str(launcher))
    job.train(5)
    job.wait_for_spare("n3")
    assert not job.replacements()

    power_off(lab, "n2")
    mark_down(lab, "n2")
    job.train(5)
    assert job.node_of(1) == "n3"
    [(spare_job, node)] = job.wait_for(
        lambda: [one for one in job.replacements().items() if one[1]], "a new node"
    )
    job.wait_for_spare(f"{node}-job{spare_job}")

    power_off(lab, "n3")
    mark_down(lab, "n3")
    job.train(5)
    assert job.node_of(1) == f"{node}-job{spare_job}"
    job.wait_for(lambda: len(job.replacements()) == 2, "a second replacement")

    kill_command(lab, "n1", "agent")
    job.wait_for(lambda: "the agent on n1 crashed: restarting it" in job.output(), "the agent's restart")
    job.train(5)
    kill_command(lab, "n1", "controller")
    job.wait_for(lambda: "the controller crashed: restarting it" in job.output(), "the controller's restart")
    job.train(5)
    # These nodes share /dev/shm. If worker 0 exited before its agent is back,
    # the agent of a replacement node could remove that worker's records.
    job.wait_for(lambda: "adopted workers 0" in job.output(), "the agent to find its worker")
    job.finish(baseline)
    assert job.field("Restarts") == "0"
    assert not list(job.run.path.glob("slurm/*.token"))
    assert (job.folder / "runs.txt").read_text() == "ran\n"


def test_job_requeues_before_its_time_limit_and_after_losing_the_batch_host(
    lab: Slurm, baseline: FinishedJob, tmp_path: Path
) -> None:
    options = ("--nodes", "2", "--spare-nodes", "1", "--time", "10h", "--save-before", "1h")
    job = Submitted.training(lab, tmp_path / "job", *options, "--takeover-timeout", "3")
    job.train(5)
    lab.run("scontrol", "update", f"JobId={job.id}", "TimeLimit=50")  # Slurm now sends its signal
    job.wait_for(lambda: "the time limit is near" in job.output(), "the signal")
    lab.run("scontrol", "update", f"JobId={job.id}", "TimeLimit=600")  # for the next attempts
    job.wait_for_save()
    job.wait_for_requeue(1)
    assert "the time limit is near: requeuing" in job.output()
    job.train(5)
    resumed = job.status()["checkpoints"]
    assert (resumed["resumes"], resumed["steps_lost"]) == (1, 0)

    job.wait_for(lambda: len(job.status().get("deputies", ())) == 2, "the controller's followers")
    host = job.field("BatchHost")
    power_off(lab, host)
    mark_down(lab, host)
    job.wait_for_save()
    job.wait_for_requeue(2)
    assert job.field("BatchHost") != host
    [console] = job.run.path.glob("previous-2/controller-*/console.txt")
    assert f"stopped because the batch host {host} is lost" in console.read_text()
    assert "same command" not in console.read_text()
    job.train(5)
    resumed = job.status()["checkpoints"]
    assert (resumed["resumes"], resumed["steps_lost"]) == (1, 0)
    job.finish(baseline)


def test_cancelled_job_saves_and_is_not_requeued(lab: Slurm, tmp_path: Path) -> None:
    job = Submitted.training(lab, tmp_path / "job", "--nodes", "2")
    job.train(5)
    lab.run("scancel", job.id)
    job.wait_for_save()
    assert job.wait_for_end() == "CANCELLED"
    assert job.field("Restarts") == "0"
    assert f"pass --checkpoint-dir {job.run.path}/checkpoints-{job.id}" in job.output()
