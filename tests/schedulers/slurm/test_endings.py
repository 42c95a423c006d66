"""Which jobs are requeued and which are not, and what a rejected submission leaves behind.

The scripts do not import torch, so that each job starts quickly.
"""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from keepstep.client.job import request
from tests.integration.slurm import GPU_TYPE, GPUS, NODES, Slurm, slurm, unpacked_slurm
from tests.schedulers.slurm.submitted import WAIT_S, Submitted, mark_down, processes_on, submit

pytestmark = [pytest.mark.root, pytest.mark.integration, pytest.mark.timeout(900)]

SCRIPT = """
import json, os, pathlib, sys, time
here, attempt = pathlib.Path.cwd(), os.environ.get("SLURM_RESTART_COUNT", "0")
seen = {"args": sys.argv[1:], "gpus": os.environ.get("CUDA_VISIBLE_DEVICES"), "world": os.environ["WORLD_SIZE"]}
(here / f"started-{attempt}-{os.environ['RANK']}").write_text(json.dumps(seen))
while not (here / "exit").exists():
    time.sleep(0.1)
sys.exit(int((here / "exit").read_text() or 0))
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    path = tmp_path / "my job's %j $HOME"
    path.mkdir()
    (path / "train.py").write_text(SCRIPT)
    return path


def wait_for_ranks(job: Submitted, attempt: int, ranks: int) -> None:
    job.wait_for(lambda: len(list(job.folder.glob(f"started-{attempt}-*"))) == ranks, "the ranks to start")


def test_printed_script_runs_with_its_arguments_and_gpus(lab: Slurm, folder: Path) -> None:
    arguments = ["a b", "$(touch x)", "it's", "\n#SBATCH --nodes=6\r\n", "\x1b[2J", "", "--nodes", "ü"]
    comment = 'a "b" # c\\d'
    (folder / "exit").touch()
    options = (
        "--name",
        "demo",
        "--nodes",
        "2",
        "--gpus-per-node",
        f"{GPU_TYPE}:{GPUS}",
        f"--sbatch=--comment={comment}",
    )
    printed = submit(lab, folder, *options, "--dry-run", "train.py", *arguments)
    assert not lab.run("squeue", "--noheader") and not (folder / "keepstep-runs").exists()
    (folder / "job.sbatch").write_text(printed.stdout)
    number = subprocess.check_output(
        ["sbatch", "--parsable", "job.sbatch"], cwd=folder, env=lab.environment, text=True, timeout=WAIT_S
    )
    job = Submitted(lab, folder, number.strip())
    assert lab.run("squeue", "--noheader", "--states", "all", "--format", "%k") == comment
    assert job.wait_for_end() == "COMPLETED", job.output()
    seen = json.loads((folder / f"started-0-{2 * GPUS - 1}").read_text())
    assert seen == {"args": arguments, "gpus": "0,1", "world": str(2 * GPUS)}


def test_failing_script_is_not_requeued(lab: Slurm, folder: Path) -> None:
    (folder / "exit").write_text("75")  # also Keepstep's code for a lack of nodes
    job = Submitted.start(lab, folder, "train.py")
    assert job.wait_for_end() == "FAILED"
    assert (job.field("ExitCode"), job.field("Restarts")) == ("75:0", "0")


def test_job_whose_agents_reject_their_options_fails_at_once(lab: Slurm, folder: Path) -> None:
    job = Submitted.start(lab, folder, "train.py", BROKEN_NODE="0")
    assert job.wait_for_end() == "FAILED"
    assert (job.field("ExitCode"), job.field("Restarts")) == ("2:0", "0"), job.output()


def test_job_without_nodes_is_requeued_until_it_proves_to_make_no_progress(lab: Slurm, folder: Path) -> None:
    job = Submitted.start(lab, folder, "--nodes", "2", "--spare-timeout", "0.1", "train.py", BROKEN_NODE="1")
    job.wait_for_requeue(1)
    job.wait_for_requeue(2)
    assert job.wait_for_end() == "FAILED"
    assert job.field("Restarts") == "2"
    assert "not requeued: 3 runs in a row saved no new checkpoint" in job.output()


def test_job_is_requeued_when_preempted_and_when_its_live_batch_host_is_set_down(
    lab: Slurm, folder: Path
) -> None:
    # Neither variable may override the batch script.
    variables = {"SBATCH_NO_REQUEUE": "1", "SBATCH_PARTITION": "train"}
    job = Submitted.start(lab, folder, "--nodes", "2", "--partition", "spot", "train.py", **variables)
    wait_for_ranks(job, 0, 2)
    lab.run("sbatch", f"--nodes={NODES}", "--exclusive", "--output=/dev/null", "--wrap", "true")
    job.wait_for_requeue(1)
    assert "the job is preempted: requeuing" in job.output()
    wait_for_ranks(job, 1, 2)
    host = job.field("BatchHost")
    lab.run("scontrol", "update", f"NodeName={host}", "State=DRAIN", "Reason=faulty")  # or it returns at once
    mark_down(lab, host)
    job.wait_for_requeue(2)
    (folder / "exit").touch()
    assert job.wait_for_end() == "COMPLETED", job.output()


def test_queued_replacement_is_withdrawn_when_not_needed_and_when_the_job_is_cancelled(
    lab: Slurm, folder: Path
) -> None:
    lab.run("scontrol", "update", f"NodeName=n[3-{NODES}]", "State=DRAIN", "Reason=maintenance")
    job = Submitted.start(lab, folder, "--spare-nodes", "1", "train.py")
    wait_for_ranks(job, 0, 1)
    job.wait_for(lambda: len(job.status().get("nodes", ())) == 2, "the spare node")
    request(job.run, "/api/drains", {"node": "n2"})
    assert list(job.wait_for(job.replacements, "a replacement job").values()) == [""]
    request(job.run, "/api/undrains", {"node": "n2"})
    job.wait_for(lambda: not job.replacements(), "its withdrawal")
    request(job.run, "/api/drains", {"node": "n2"})
    job.wait_for(job.replacements, "another replacement job")
    lab.run("scancel", job.id)
    assert job.wait_for_end() == "CANCELLED"
    assert job.field("Restarts") == "0"


def assert_gets_a_replacement(lab: Slurm, folder: Path, option: str) -> None:
    job = Submitted.start(lab, folder, "--spare-nodes", "1", f"--sbatch={option}", "train.py")
    wait_for_ranks(job, 0, 1)
    job.wait_for(lambda: len(job.status().get("nodes", ())) == 2, "the spare node")
    [spare] = {row["node"] for row in job.status()["nodes"]} - {job.field("BatchHost")}
    request(job.run, "/api/drains", {"node": spare})
    job.wait_for(
        lambda: any(job.replacements().values()) or "cannot replenish" in job.output(), "a replacement"
    )
    assert "cannot replenish" not in job.output()
    (folder / "exit").touch()
    assert job.wait_for_end() == "COMPLETED", job.output()


def test_job_that_counts_features_gets_a_replacement(lab: Slurm, folder: Path) -> None:
    assert_gets_a_replacement(lab, folder, "--constraint=[fast*1&large*1]")


@pytest.mark.skipif(not unpacked_slurm(), reason="Slurm 22.05 has no segments: run make test-newer-slurm")
def test_job_with_segments_gets_a_replacement(tmp_path: Path, folder: Path) -> None:
    blocks = "BlockName=a Nodes=n[1-3]\nBlockName=b Nodes=n[4-6]\nBlockSizes=3\n"
    with slurm(tmp_path / "slurm", "TopologyPlugin=topology/block", topology=blocks) as lab:
        assert_gets_a_replacement(lab, folder, "--segment=2")


def test_job_stays_queued_if_one_of_its_partitions_allows_it(lab: Slurm, folder: Path) -> None:
    lab.run("sbatch", f"--nodes={NODES}", "--exclusive", "--output=/dev/null", "--wrap", "sleep 600")
    for partitions in ("spot,train", "train,spot"):
        job = Submitted.start(lab, folder, "--partition", partitions, "--time", "2h", "train.py")
        assert job.field("JobState") == "PENDING"
        lab.run("scancel", job.id)


def test_rejected_job_gives_one_error_and_leaves_nothing(lab: Slurm, folder: Path) -> None:
    for options, message in (
        (("--nodes", str(NODES), "--spare-nodes", "1"), "node configuration is not available"),
        (("--partition", "spot", "--time", "2h"), "cannot schedule this job (Partition"),
        (("--partition", "nowhere"), "invalid partition"),
        (("--gpus-per-node", str(GPUS + 1)), "node configuration is not available"),
    ):
        done = submit(lab, folder, *options, "train.py")
        assert (done.returncode, done.stdout, done.stderr.count("\n")) == (1, "", 1), done.stderr
        assert message in done.stderr
    assert not lab.run("squeue", "--noheader")
    assert [path.name for path in folder.iterdir()] == ["train.py"]


def test_agent_gets_a_signal_that_slurm_sends_only_to_its_task(lab: Slurm, folder: Path) -> None:
    job = Submitted.start(lab, folder, "train.py")
    wait_for_ranks(job, 0, 1)
    [agent] = processes_on(lab, "n1", "agent")
    agent.parents()[0].terminate()  # as proctrack/cgroup does
    # The agent stops the only rank, which ends the job. It may hear of that end before it has left.
    last_lines = ("n1 has left the job after SIGTERM", "job demo has ended with exit code 143")
    job.wait_for(lambda: any(line in job.output() for line in last_lines), "the agent's exit")
    assert "SIGTERM: this node is leaving the job" in job.output()
