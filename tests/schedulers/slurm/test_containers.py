"""Submitted jobs run in real containers, also on replacement nodes."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from keepstep.client.job import request
from tests.integration.jobs import FinishedJob
from tests.integration.slurm import GPU_TYPE, GPUS, NODES, Slurm
from tests.schedulers.slurm.images import container_flags
from tests.schedulers.slurm.submitted import Submitted, kill_command, mark_down, power_off, processes_on

pytestmark = [pytest.mark.root, pytest.mark.integration, pytest.mark.timeout(900)]

SCRIPT = """
import json, os, pathlib, shutil, time
seen = [os.path.exists("/etc/image"), shutil.which("scontrol"), os.access("/data", os.W_OK), os.listdir("/data")]
seen += map(os.environ.get, ("MODULE", "CUDA_VISIBLE_DEVICES", "WORLD_SIZE", "SLURM_NNODES"))
pathlib.Path("seen-" + os.environ["RANK"]).write_text(json.dumps(seen))
while not os.path.exists("exit"):
    time.sleep(0.1)
"""


@pytest.fixture(params=["apptainer", "pyxis"])
def container(request: pytest.FixtureRequest, tmp_path: Path) -> list[str]:
    # Under pyxis, Slurm runs the cluster's TaskProlog inside the container.
    return [*container_flags(request.param, tmp_path), f"--container-mounts={tmp_path}/prolog"]


def test_replacement_for_a_drained_node_gets_the_container_setup_and_gpus(
    container: list[str], lab: Slurm, tmp_path: Path
) -> None:
    folder = tmp_path / "my job"
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    (tmp_path / "data" / "shard").mkdir(parents=True)
    job = Submitted.start(
        *(lab, folder, *container, f"--container-mounts={tmp_path}/data:/data:ro", "--spare-nodes=1"),
        *(f"--gres=gpu:{GPU_TYPE}:{GPUS}", "--setup=export MODULE=$SLURMD_NODENAME; cd /  # a comment"),
        *("--advertise=lo", "--net-address=127.0.0.0/8", "train.py"),
    )
    job.wait_for(lambda: len(job.status().get("nodes", ())) == 2, "both nodes")
    request(job.run, "/api/drains", {"node": "n2"})
    job.wait_for(lambda: len(job.status().get("nodes", ())) == 3, "a replacement")
    [node] = job.replacements().values()
    [agent] = processes_on(lab, node, "agent")
    container_root = Path("/proc", str(agent.pid), "root")
    assert (container_root / "etc/image").exists()
    assert (agent.environ()["MODULE"], agent.environ()["CUDA_VISIBLE_DEVICES"]) == (node, "0,1")
    assert {"--advertise=lo", "--net-address=127.0.0.0/8"} <= set(agent.cmdline())
    (folder / "exit").touch()
    assert job.wait_for_end() == "COMPLETED", job.output()
    seen = json.loads((folder / "seen-1").read_text())
    assert seen == [True, None, False, ["shard"], "n1", "0,1", str(GPUS), "1"]


def test_job_in_containers_ends_like_its_baseline_after_failures_and_a_preemption(
    container: list[str], lab: Slurm, baseline: FinishedJob, tmp_path: Path
) -> None:
    launcher = tmp_path / "train.sh"
    launcher.write_text(
        f'test -e /etc/image -a -z "$LOCAL_RANK" && {sys.executable} -m torch.distributed.run "$@"\n'
    )
    options = (f"--container-mounts={launcher}:/train.sh", "--nodes=2", "--partition=spot", "/train.sh")
    job = Submitted.training(lab, tmp_path / "job", *container, *options)
    job.train(5)
    power_off(lab, "n2")
    mark_down(lab, "n2")
    job.train(5)
    assert "-job" in job.node_of(1)
    for command in ("agent", "controller"):
        kill_command(lab, "n1", command)
        job.train(5)
    job.wait_for(lambda: job.output().count("crashed: restarting it") == 2 and job.status(), "both restarts")
    job.wait_for(lambda: "adopted workers 0" in job.output(), "the agent to find its worker")
    job.train(5)

    lab.run("sbatch", f"--nodes={NODES - 1}", "--exclusive", "--output=/dev/null", "--wrap", "true")
    job.wait_for_save()
    job.wait_for_requeue(1)
    job.train(5)
    resumed = job.status()["checkpoints"]
    assert (resumed["resumes"], resumed["steps_lost"]) == (1, 0)
    job.finish(baseline)


def test_job_in_containers_hears_of_a_drain_and_saves_when_cancelled(
    container: list[str], lab: Slurm, tmp_path: Path
) -> None:
    job = Submitted.training(lab, tmp_path / "job", *container, "--nodes=2")
    job.train(5)
    lab.run("scontrol", "update", f"NodeName=n[2-{NODES}]", "State=DRAIN", "Reason=fan")
    job.wait_for(lambda: "n2" in job.status().get("draining", ()), "the drain")
    lab.run("scancel", job.id)
    job.wait_for_save()
    assert job.wait_for_end() == "CANCELLED"
