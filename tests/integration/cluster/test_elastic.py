"""Four nodes go to fewer and back. The reference is plain PyTorch under torchrun, restarted by hand with each size."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import psutil
import pytest
import torch

from keepstep.client.job import status_of
from keepstep.ledger.checkpoints import list_checkpoints
from keepstep.ledger.rundir import RunDirectory
from keepstep.tools.local_job import workers_of
from tests.integration.jobs import SCRIPT, keepstep
from tests.integration.nodes import NETWORK
from tests.integration.resized_jobs import SCRIPT as AWARE
from tests.integration.resized_jobs import TORCHRUN, by_hand, reported
from tests.support.cluster import Cluster, Process
from tests.support.job import free_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

PLAIN = SCRIPT.with_name("elastic.py")
ENDLESS = ("--until", "1000000", "--slow", "/")


@contextlib.contextmanager
def elastic_job(folder: Path, script: Path | str, *arguments: str, saves: bool = True) -> Iterator[Cluster]:
    """Yield a job with `--nnodes 2:4` that trains on four nodes."""
    options = ["--checkpoint-dir", str(folder / "saves")] if saves else []
    command = [str(script), *arguments]
    with Cluster(folder, command, nodes=4, min_nodes=2, ranks_per_node=1, options=options) as job:
        for number in range(4):
            job.add(f"node{number}", slots=1)
        trains_on(job, 4)
        # With a short wait from the beginning, a slow agent would miss the start.
        job.environment["KEEPSTEP_TIMEOUTS"] = "resize=1"
        restart_controller(job)
        trains_on(job, 4)
        yield job


def restart_controller(job: Cluster) -> None:
    def connected() -> int:
        return sum(node["state"] == "connected" for node in status_of(job.run)["nodes"])

    before = connected()
    job.signal_controller(signal.SIGKILL)
    job.wait_for_exit()
    job.restart_controller()
    job.wait_until(lambda: connected() == before, 90, "the agents to reconnect", poll_s=0.2)


def trains_on(job: Cluster, size: int) -> None:
    def has_trained() -> bool:
        status = status_of(job.run)
        assert status["exit_code"] is None, f"{job.last_output()}\n{job.worker_logs()}"
        is_running = (status["world_size"], status["state"]) == (size, "running")
        return is_running and status["published"] >= job.ledger("generation")[-1].get("start_step", 0) + 7

    job.wait_until(has_trained, 180, f"training on {size} ranks", poll_s=0.2)


def finish(job: Cluster, exit_code: int = 0) -> list[dict]:
    """Wait for the job's end, and return the incidents in which it shrank and grew."""
    assert job.wait_for_exit(180) == exit_code, f"{job.last_output()}\n{job.worker_logs()}"
    incidents = job.ledger("incident_closed")
    assert [incident["resolution"] for incident in incidents] == ["degraded", "grown"], job.controller.output
    assert all("not bit-identical" in incident["inexact_reason"] for incident in incidents)
    return incidents


def assert_matches_reference(folder: Path, sizes: Sequence[int], changes: Sequence[int]) -> None:
    found, reference = torch.load(folder / "own.pt"), folder / "reference"
    reference.mkdir()
    for size, last_step in zip(sizes, [*changes, found["steps"]], strict=True):
        torchrun = [sys.executable, *TORCHRUN.split()]
        command = [*torchrun, f"--nproc-per-node={size}", str(PLAIN), str(reference), str(last_step)]
        subprocess.run(command, check=True, timeout=180)
    expected = torch.load(reference / "own.pt")
    torch.testing.assert_close(found["model"], expected["model"], rtol=0, atol=0)
    torch.testing.assert_close(found["optimizer"]["state"], expected["optimizer"]["state"], rtol=0, atol=0)


def leave(job: Cluster, node: str) -> None:
    """End a node's agent and workers. The controller learns that at once, while it waits 30 s after a kill."""
    job.nodes[node].end()


def stop_and_compare(job: Cluster, arguments: Sequence[str], sizes: Sequence[int]) -> None:
    """Assert that a model-aware job has lost no step, and has reported the reference's samples and losses."""
    job.signal_controller(signal.SIGTERM)
    incidents = finish(job, 143)
    assert [incident["steps_lost"] for incident in incidents] == [0, 0]
    assert "Changes of world size" in keepstep("guarantee", "report", str(job.run.path))
    steps = [incident["evidence"]["checkpoint"]["step"] for incident in incidents]
    steps.append(list_checkpoints(job.folder / "saves")[0].step)
    phases = list(zip(sizes, steps, strict=True))
    assert reported([job.reports()], phases) == by_hand(job.folder / "reference", arguments, phases)


def test_model_aware_job_loses_no_step(tmp_path: Path) -> None:
    arguments = ("ddp", "fsdp", "hsdp", "--global-batch", "12")
    with elastic_job(tmp_path, AWARE, *arguments, *ENDLESS) as job:
        job.nodes["node0"].kill()
        trains_on(job, 3)
        restart_controller(job)
        job.nodes["node0"].start()
        trains_on(job, 4)
        stop_and_compare(job, arguments, (4, 3, 4))


def test_refused_size_and_failed_save_cost_no_step(tmp_path: Path) -> None:
    script, saves = tmp_path / "even.py", tmp_path / "saves"
    refusal = "        world = dist.get_world_size()\n"
    script.write_text(Path(AWARE).read_text().replace(refusal, f"{refusal}        assert world % 2 == 0\n"))
    with elastic_job(tmp_path, script, "ddp", *ENDLESS) as job:
        leave(job, "node3")
        trains_on(job, 2)
        saves.rename(tmp_path / "unmounted")
        saves.touch()
        job.nodes["node3"].start()
        job.wait_until(lambda: "does not grow now: the save failed" in job.controller.output, 90, "the save")
        step = job.step_of(0)
        job.wait_until(lambda: job.step_of(0) > step + 2, 90, "further steps")
        assert len(job.ledger("incident")) == 1
        saves.unlink()
        trains_on(job, 4)
        stop_and_compare(job, ["ddp"], (4, 2, 4))


@pytest.mark.parametrize("saves", [True, False], ids=["snapshots", "no-snapshots"])
def test_unmodified_script_loads_its_own_checkpoints(tmp_path: Path, saves: bool) -> None:
    with elastic_job(tmp_path, PLAIN, str(tmp_path), saves=saves) as job:
        assert "must load its own checkpoint" in job.controller.output
        leave(job, "node0")
        trains_on(job, 3)
        assert "world size 3 (range 2 to 4)" in keepstep("status", "--run", str(job.run.path))
        job.nodes["node0"].start()
        incidents = finish(job)
    starts = [int(line) for line in (tmp_path / "starts.txt").read_text().split()]
    for incident, start, next_start in zip(incidents, starts[:-1], starts[1:], strict=True):
        assert incident["steps_lost"] == max(0, start + incident["evidence"]["resize"]["step"] - next_start)
    snapshots = {(entry.world_size, entry.abandoned) for entry in list_checkpoints(tmp_path / "saves")}
    assert snapshots == ({(3, True), (4, True)} if saves else set())
    assert_matches_reference(tmp_path, (4, 3, 4), starts[1:])


def test_job_shrinks_after_losing_the_node_of_its_controller(tmp_path: Path) -> None:
    """Three launchers start a job of up to four nodes, with two ranks on each."""
    environment = {**os.environ, **NETWORK}
    command = [
        sys.executable,
        "-m",
        "keepstep",
        "run",
        "--nnodes=2:4",
        "--nproc-per-node=2",
        "--takeover-timeout=2",
    ]
    command += [
        f"--rdzv-endpoint=127.0.0.1:{free_port()}",
        "--timeouts=resize=5",
        f"--checkpoint-dir={tmp_path}/saves",
    ]
    with contextlib.ExitStack() as cleanup:
        launchers = []
        for node in range(3):
            own = [
                f"--node-rank={node}",
                f"--advertise=127.0.0.{node + 1}",
                f"--log-dir={tmp_path}/run{node}",
            ]
            launchers.append(
                Process([*command, *own, AWARE, "ddp", *ENDLESS], tmp_path, f"node{node}", environment)
            )
            cleanup.callback(launchers[-1].end)

        def status_with(size: int) -> dict | None:
            found = (status_of(RunDirectory(file.parent)) for file in tmp_path.rglob("controller.json"))
            return next((s for s in found if (s["state"], s["world_size"]) == ("running", size)), None)

        until = partial(
            wait_until, poll_s=0.2, details=lambda: "\n".join(launcher.output for launcher in launchers)
        )
        until(lambda: status_with(6) and "will take over the job" in launchers[0].output, 180, "three nodes")
        for process in (launchers[0].process, *workers_of(tmp_path / "run0").values()):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        launchers[0].process.wait()
        incident = until(lambda: status_with(4), 180, "two nodes")["incident"]
        assert (incident["resolution"], incident["steps_lost"]) == ("degraded", 0)
        for launcher in launchers[1:]:
            launcher.process.terminate()
