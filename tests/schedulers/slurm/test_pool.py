"""A submitted job replaces any node that it loses, remembers bad ones, and takes repaired ones back."""

import json
import subprocess
import sys

import pytest

from tests.integration.slurm import NODES
from tests.schedulers.slurm.submitted import Submitted, mark_down, power_off, repair

pytestmark = [pytest.mark.root, pytest.mark.integration, pytest.mark.timeout(1500)]

SCRIPT = """\
import os, pathlib, time
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(dist.get_rank())
for step in range(1500):
    if os.path.exists("slow"):
        time.sleep(0.5)
    model(torch.randn(4, 8)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
if dist.get_rank() == 0:
    pathlib.Path("weights.json").write_text(str(model.module.weight.tolist()))
dist.destroy_process_group()
"""


def keepstep(job, *words):
    done = subprocess.run(
        [sys.executable, "-m", "keepstep", *words],
        cwd=job.folder,
        env={**job.lab.environment, "COLUMNS": "400"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def lose(job, agent):
    machine = agent.partition("-")[0]
    power_off(job.lab, machine)
    mark_down(job.lab, machine)
    return machine


def excluded_from(job):
    return set(job.lab.run("scontrol", "show", "hostnames", job.field("ExcNodeList")).split())


def wait_for_spare_node(job, other_than=""):
    """Return the node with a warm spare."""

    def find():
        workers = job.status().get("workers", ())
        return next(
            (row["node"] for row in workers if row["state"] == "warm" and row["node"] != other_than), ""
        )

    return job.wait_for(find, "a warm spare")


def report_fault(job, node):
    keepstep(job, "health", "report", "--node", node, "--kind", "gpu_burn", "--severity", "critical")
    job.wait_for(
        lambda: f"node {node.partition('-')[0]} is excluded" in keepstep(job, "status"), "an exclusion"
    )


def wait_for_steps(job):
    def published():
        status = job.status()
        return status.get("published", 0) if status.get("state") == "running" else 0

    first = job.wait_for(published, "training")
    job.wait_for(lambda: published() >= first + 3, "three more steps")


def requeue_at_time_limit(job, restarts):
    job.lab.run("scancel", "--batch", "--signal=USR1", job.id)  # what Slurm sends before the limit
    job.wait_for_requeue(restarts)
    wait_for_steps(job)


def start(lab, folder, *options):
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(SCRIPT)
    (folder / "slow").touch()
    return Submitted.start(lab, folder, *options, "train.py", KEEPSTEP_FINGERPRINT="0")


def test_long_job_keeps_its_spares_and_ends_with_torchruns_weights(lab, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    torchrun = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--nproc-per-node=3",
        "train.py",
    ]
    subprocess.run(
        torchrun, cwd=tmp_path, env={**lab.environment, "OMP_NUM_THREADS": "1"}, timeout=600, check=True
    )
    job = start(lab, tmp_path / "job", "--nodes", "3", "--spare-nodes", "1")
    wait_for_steps(job)

    lose(job, first_spare := wait_for_spare_node(job))
    spare = wait_for_spare_node(job, other_than=first_spare)
    lose(job, job.node_of(1))
    job.wait_for(lambda: job.node_of(1) == spare, "the first takeover")
    wait_for_steps(job)

    # This is the cluster's last free node. The next one to fail warns first, and dies before its rank has left.
    last_spare = wait_for_spare_node(job)
    faulty = job.node_of(2)
    keepstep(job, "health", "report", "--node", faulty, "--kind", "gpu_burn", "--severity", "critical")
    lose(job, faulty)
    job.wait_for(lambda: job.node_of(2) == last_spare, "the second takeover")
    wait_for_steps(job)
    job.wait_for(lambda: "a replacement node is queued" in keepstep(job, "status"), "the queued request")
    assert f"node {faulty} is excluded" in keepstep(job, "status")

    repair(lab, faulty)
    keepstep(job, "undrain", faulty)
    assert wait_for_spare_node(job).startswith(f"{faulty}-job")
    assert job.field("Restarts") == "0"

    for restarts in (1, 2, 3):
        requeue_at_time_limit(job, restarts)
        assert job.status()["checkpoints"]["steps_lost"] == 0
    wait_for_spare_node(job)
    (job.folder / "slow").unlink()
    assert job.wait_for_end() == "COMPLETED", job.output()
    assert (job.folder / "weights.json").read_text() == (tmp_path / "weights.json").read_text()


def test_faulty_node_stays_excluded_in_requeued_and_later_jobs(lab, tmp_path):
    job = start(lab, tmp_path / "job", "--nodes", "2", "--sbatch=--exclude=n3")
    wait_for_steps(job)
    report_fault(job, "n2")
    requeue_at_time_limit(job, 1)
    assert excluded_from(job) == {"n2", "n3"}
    assert {node["node"] for node in job.status()["nodes"]}.isdisjoint({"n2", "n3"})
    assert "gpu_burn" in keepstep(job, "status")
    lab.run("scancel", job.id)
    job.wait_for_end()

    later = start(lab, job.folder, "--sbatch=--hold", "--sbatch=--exclude=n3")
    assert excluded_from(later) == {"n2", "n3"}
    whole_cluster = start(lab, job.folder, "--nodes", str(NODES), "--sbatch=--hold")
    assert whole_cluster.field("ExcNodeList") == "(null)"
    keepstep(job, "undrain", "n2")
    assert excluded_from(later) == {"n3"}
    assert json.loads(keepstep(job, "status", "--json", "--run", str(job.run)))["exclusions"] == []


def test_repaired_node_is_better_than_none(lab, tmp_path):
    job = start(lab, tmp_path / "job", "--spare-nodes", "1", f"--sbatch=--exclude=n[3-{NODES}]")
    wait_for_steps(job)
    report_fault(job, wait_for_spare_node(job))
    job.wait_for(lambda: "cannot get a replacement node: sbatch" in keepstep(job, "status"), "the rejection")
    repair(lab, lose(job, "n2"))
    assert wait_for_spare_node(job).startswith("n2-job")
    assert "it is back in service" in keepstep(job, "status")
