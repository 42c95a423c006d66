"""Every rank sees Slurm's variables of the same job without spares, wherever it runs."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from keepstep.client.job import request
from keepstep.ledger.rundir import RunDirectory
from tests.integration.slurm import Slurm
from tests.schedulers.slurm.submitted import WAIT_S, Submitted, mark_down, power_off

pytestmark = [pytest.mark.root, pytest.mark.integration, pytest.mark.timeout(900)]

# What it prints before its first step comes from the process itself, and not from a snapshot.
SCRIPT = """
import json, os, subprocess, time
import torch
early = [os.environ["SLURM_NNODES"], subprocess.check_output(["scontrol", "show", "hostnames"], text=True)]
early.append(os.environ["SLURM_PROCID"])
own = {name: value for name, value in os.environ.items() if name.startswith("SLURM") or name == "RANK"}
print("SEEN " + json.dumps({**own, "early": early}) + "\\n", end="", flush=True)
if not os.path.exists("train"):
    raise SystemExit
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
while True:
    model(torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.2)
"""
# These describe the machine, or its connection to srun.
LOCAL = re.compile(
    r"SLURMD_.*|SLURM_(TASK_PID|TOPOLOGY_.*|SRUN_.*|LAUNCH_.*|STEP_LAUNCHER_PORT|CPU_BIND.*|(JOB|STEP)_GPUS"
    r"|DISTRIBUTION|UMASK)"
)
# Newer Slurm sets these. Like the ID, they differ from the plain job's, but must be the same on every node.
TIMES = ("SLURM_JOB_START_TIME", "SLURM_JOB_END_TIME")
KEEPSTEP = f"{sys.executable} -m keepstep run"


def seen_in(text: str) -> list[dict[str, Any]]:
    return [json.loads(found) for found in re.findall(r"SEEN (\{.*\})", text)]


def sbatch(lab: Slurm, folder: Path, options: str, command: str) -> Submitted:
    words = ["sbatch", "--parsable", "--job-name=demo", "--no-kill", *options.split(), "--wrap", command]
    output = subprocess.check_output(words, cwd=folder, env=lab.environment, text=True, timeout=WAIT_S)
    job = Submitted(lab, folder, output.strip())
    job.run = RunDirectory(folder / "run")
    return job


def plain_variables(lab: Slurm, folder: Path, options: str) -> list[dict[str, Any]]:
    """Return what the first task of each of two nodes sees without Keepstep."""
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    job = sbatch(
        lab, folder, f"--nodes=2 {options}", f"srun --output=slurm-task%t.out {sys.executable} train.py"
    )
    assert job.wait_for_end() == "COMPLETED", job.output()
    (folder / "train").touch()
    first = [seen for seen in seen_in(job.output()) if seen["SLURM_LOCALID"] == "0"]
    return sorted(first, key=lambda seen: seen["SLURM_NODEID"])


def check_processes(job: Submitted, plain: list[dict[str, Any]], ranks_per_node: int = 1) -> set[str]:
    """Compare what all workers and drills have seen, and return their nodes."""
    logs = [path.read_text(errors="replace") for path in job.run.path.glob("**/logs/*") if path.is_file()]
    processes = seen_in("\n".join(logs))
    for seen in processes:
        expected = plain[int(seen["RANK"]) // ranks_per_node] | {
            "SLURM_JOB_ID": job.id,
            "SLURM_JOBID": job.id,
        }
        expected |= {name: processes[0][name] for name in TIMES if name in expected}
        names = [name for name in expected if not LOCAL.fullmatch(name)]
        assert {name: seen.get(name) for name in names} == {name: expected[name] for name in names}
    return {seen["SLURMD_NODENAME"] for seen in processes}


def wait_for_steps(job: Submitted) -> None:
    first = job.wait_for(lambda: job.status().get("step"), "a step")
    job.wait_for(lambda: job.status().get("step", 0) > first + 5, "more steps")


def test_submitted_job_hides_spare_and_replacement_nodes(lab: Slurm, tmp_path: Path) -> None:
    folder = tmp_path / "job"
    plain = plain_variables(lab, folder, "--ntasks-per-node=1 --exclusive --mem=0")
    launch = f"{sys.executable} -m torch.distributed.run --nnodes $SLURM_NNODES train.py\n"
    (folder / "train.sh").write_text(launch)
    job = Submitted.start(lab, folder, "--nodes=2", "--spare-nodes=1", "train.sh", KEEPSTEP_FINGERPRINT="0")
    job.wait_for(lambda: "n3" in check_processes(job, plain), "a drill")
    wait_for_steps(job)
    power_off(lab, "n2")
    mark_down(lab, "n2")
    wait_for_steps(job)
    assert job.node_of(1) == "n3"
    job.wait_for(lambda: any(job.replacements().values()), "a new node")
    [(spare_job, node)] = job.replacements().items()
    job.wait_for_spare(f"{node}-job{spare_job}")
    request(job.run, "/api/drains", {"node": "n3"})
    job.wait_for(lambda: job.node_of(1) == f"{node}-job{spare_job}", "the migration")
    wait_for_steps(job)
    assert check_processes(job, plain) >= {"n1", "n2", "n3", node}


def test_step_with_several_tasks_per_node_hides_its_spare_node(lab: Slurm, tmp_path: Path) -> None:
    folder = tmp_path / "job"
    tasks = "--ntasks-per-node=2 --overcommit"
    plain = plain_variables(lab, folder, tasks)
    command = f"srun --no-kill {KEEPSTEP} --nnodes 2 --nproc-per-node 1 --log-dir run train.py"
    job = sbatch(lab, folder, f"--nodes=3 {tasks}", command)
    job.wait_for_spare("node2")
    wait_for_steps(job)
    power_off(lab, "n2")
    wait_for_steps(job)
    assert job.node_of(1) == "node2"
    assert check_processes(job, plain) == {"n1", "n2", "n3"}


def test_borrowed_node_has_the_jobs_variables(lab: Slurm, tmp_path: Path) -> None:
    folder = tmp_path / "job"
    plain = plain_variables(lab, folder, "--exclusive")
    command = f"srun --no-kill {KEEPSTEP} --slurm-borrow spot --log-dir run train.py"
    job = sbatch(lab, folder, "--nodes=2 --exclusive", command)
    wait_for_steps(job)
    power_off(lab, "n2")
    wait_for_steps(job)
    assert check_processes(job, plain) == {"n1", "n2", "n3"}
