"""An unprotected job on two nodes restarts on its spare node, if the script loads its own newest checkpoint."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, Process
from tests.support.lanes import ROOT
from tests.transparent.harness.drills import drill_results

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

SCRIPT = str(Path(__file__).parent / "scripts" / "resumes_itself.py")
UNKNOWN_PYTHON = ("--preload", "torch,tests.transparent.unknown_python")
WAIT_S = 240


def steps(folder):
    path = folder / "steps.txt"
    return list(map(int, path.read_text().split())) if path.exists() else []


def contents(folder, pattern):
    return {path.name: path.read_bytes() for path in folder.glob(pattern)}


@contextlib.contextmanager
def paused_job(folder, *arguments, options=(), is_known=True):
    """Yield a job that waits after step 10. Its newest checkpoint is of step 8."""
    script = [SCRIPT, str(folder), *arguments]
    # UNKNOWN_PYTHON imports a module of the tests.
    environment = {"PYTHONPATH": os.pathsep.join([str(ROOT), os.environ["PYTHONPATH"]])}
    with Cluster(
        folder, script, ranks_per_node=1, spares=1, options=options, environment=environment
    ) as cluster:
        for name in ("spare", "a", "b"):
            cluster.add(name, slots=1, spare=name == "spare")
        cluster.wait_until(lambda: 10 in steps(folder), WAIT_S, "step 10", poll_s=0.3)
        if is_known:
            cluster.wait_until(
                lambda: "where its setup looks" in cluster.controller.output, 60, "the evidence", 0.3
            )
        yield cluster


def finish(cluster):
    (cluster.folder / "go").touch()
    return cluster.wait_for_exit(WAIT_S)


def weights_under_torchrun(folder, style):
    folder.mkdir()
    (folder / "go").touch()
    torchrun = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--rdzv-backend=c10d",
        "--rdzv-endpoint=127.0.0.1:0",
    ]
    options = ["--local-addr=127.0.0.1", "--nproc-per-node=2"]
    command = [*torchrun, *options, SCRIPT, folder, style]
    if style == "lightning":  # its own resume is not exact, so the baseline resumes at the same step
        assert subprocess.run([*command, "--raises"], check=False, timeout=WAIT_S).returncode
    subprocess.run(command, check=True, timeout=WAIT_S)
    return contents(folder, "weights-*")


@pytest.mark.parametrize(
    ("style", "cause", "lost"),
    [
        ("newest", "symmetric-memory", "b"),
        ("newest", "thread", "a"),
        ("newest", "none", "a"),
        ("dcp", "snapshot", "a"),
        ("trainer", "symmetric-memory", "a"),
        ("lightning", "symmetric-memory", "b"),
    ],
)
def test_lost_node_restarts_the_script_on_the_spare_node(tmp_path, style, cause, lost):
    options = {"none": UNKNOWN_PYTHON, "snapshot": ("--checkpoint-dir", str(tmp_path / "snapshots"))}.get(
        cause, ()
    )
    with paused_job(tmp_path, style, "--cause", cause, options=options) as cluster:
        cluster.nodes[lost].kill()
        assert finish(cluster) == 0, cluster.last_output()
        (incident,) = cluster.ledger("incident_closed")
    assert (incident["resolution"], incident["victims"][-1]["node"]) == ("rollback", lost)
    assert steps(tmp_path) == [*range(1, 11), *range(9, 17)]
    assert contents(tmp_path, "weights-*") == weights_under_torchrun(tmp_path / "baseline", style)


def test_restarted_job_can_be_protected_again(tmp_path):
    with paused_job(tmp_path, "dcp", "--heals", options=("--drill-interval", "5s")) as cluster:
        (worker,) = cluster.nodes["b"].workers().values()
        worker.kill()
        (tmp_path / "go").touch()
        run_dir = cluster.run.path
        cluster.wait_until(
            lambda: len({note["rank"] for note in drill_results(run_dir)}) == 2, WAIT_S, "drills", 0.3
        )
        assert {note["result"] for note in drill_results(run_dir)} == {"passed"}, cluster.last_output()


def test_script_that_only_lists_its_checkpoints_is_stopped_before_it_trains(tmp_path):
    with paused_job(tmp_path, "lists") as cluster:
        saved = contents(tmp_path, "out/*")
        (worker,) = cluster.nodes["b"].workers().values()
        worker.kill()
        assert finish(cluster) == 137, cluster.last_output()
        assert "about to train without having loaded a checkpoint" in cluster.controller.output
    assert contents(tmp_path, "out/*") == saved
    assert steps(tmp_path) == list(range(1, 11))


def test_script_that_only_creates_its_directory_is_not_restarted(tmp_path):
    with paused_job(tmp_path, "creates", is_known=False) as cluster:
        cluster.nodes["b"].kill()
        assert finish(cluster) != 0
        assert "If it does, pass --max-restarts" in cluster.controller.output
        assert "restarting all ranks" not in cluster.controller.output


@pytest.mark.parametrize("options", [(), UNKNOWN_PYTHON], ids=["supervised", "unavailable"])
def test_exception_does_not_restart_the_script(tmp_path, options):
    with paused_job(tmp_path, "newest", "--raises", options=options) as cluster:
        assert finish(cluster) == 1
        assert "restarting all ranks" not in cluster.controller.output


@pytest.mark.parametrize(("flags", "forbids"), [((), False), (("--max_restarts=0",), True)])
def test_zero_on_a_launchers_line_rules_the_restart_out(tmp_path, flags, forbids):
    (tmp_path / "go").touch()
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=1", *flags]
    command = [sys.executable, "-m", "keepstep", "run", *torchrun, SCRIPT, str(tmp_path), "newest"]
    job = Process(command, tmp_path, "job", os.environ)
    try:
        assert job.process.wait(WAIT_S) == 0, job.output
    finally:
        job.end()
    assert ("the launcher's --max-restarts is 0" in job.output) == forbids, job.output
