"""Four nodes go to fewer and back. The reference is plain PyTorch under torchrun, restarted by hand with each size."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
import torch

from keepstep.client.job import status_of
from keepstep.ledger.checkpoints import list_checkpoints
from tests.integration.jobs import SCRIPT, keepstep
from tests.support.cluster import Cluster

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

PLAIN, AWARE = SCRIPT.with_name("elastic.py"), SCRIPT.with_name("elastic_aware.py")


@contextlib.contextmanager
def elastic_job(folder: Path, script: Path, *arguments: str, saves: bool = True) -> Iterator[Cluster]:
    """Yield a job with `--nnodes 2:4` that trains on four nodes."""
    options = ["--checkpoint-dir", str(folder / "saves")] if saves else []
    command = [str(script), str(folder), *arguments]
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


def finish(job: Cluster) -> list[dict]:
    """Wait for the job's end, and return the incidents in which it shrank and grew."""
    assert job.wait_for_exit(180) == 0, f"{job.last_output()}\n{job.worker_logs()}"
    incidents = job.ledger("incident_closed")
    assert [incident["resolution"] for incident in incidents] == ["degraded", "grown"], job.controller.output
    assert all("not bit-identical" in incident["inexact_reason"] for incident in incidents)
    return incidents


def assert_matches_reference(folder: Path, sizes: Sequence[int], changes: Sequence[int]) -> None:
    found, by_hand = torch.load(folder / "own.pt"), folder / "reference"
    by_hand.mkdir()
    for size, last_step in zip(sizes, [*changes, found["steps"]], strict=True):
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        command = [*torchrun, f"--nproc-per-node={size}", str(PLAIN), str(by_hand), str(last_step)]
        subprocess.run(command, check=True, timeout=180)
    expected = torch.load(by_hand / "own.pt")
    torch.testing.assert_close(found["model"], expected["model"], rtol=0, atol=0)
    torch.testing.assert_close(found["optimizer"]["state"], expected["optimizer"]["state"], rtol=0, atol=0)


@pytest.mark.parametrize("smaller", [3, 2], ids=["three", "refuses-three"])
def test_model_aware_job_loses_no_step(tmp_path: Path, smaller: int) -> None:
    with elastic_job(tmp_path, AWARE, *([] if smaller == 3 else ["3"])) as job:
        job.nodes["node0"].kill()
        trains_on(job, smaller)
        restart_controller(job)
        job.nodes["node0"].start()
        incidents = finish(job)
        assert [incident["steps_lost"] for incident in incidents] == [0, 0]
        assert "Changes of world size" in keepstep("guarantee", "report", str(job.run.path))
    changes = [incident["evidence"]["checkpoint"]["step"] for incident in incidents]
    assert_matches_reference(tmp_path, (4, smaller, 4), changes)


@pytest.mark.parametrize("saves", [True, False], ids=["snapshots", "no-snapshots"])
def test_unmodified_script_loads_its_own_checkpoints(tmp_path: Path, saves: bool) -> None:
    with elastic_job(tmp_path, PLAIN, saves=saves) as job:
        assert "must load its own checkpoint" in job.controller.output
        job.nodes["node0"].kill()
        trains_on(job, 3)
        assert "world size 3 (range 2 to 4)" in keepstep("status", "--run", str(job.run.path))
        job.nodes["node0"].start()
        incidents = finish(job)
    starts = [int(line) for line in (tmp_path / "starts.txt").read_text().split()]
    for incident, start, next_start in zip(incidents, starts[:-1], starts[1:], strict=True):
        assert incident["steps_lost"] == start + incident["evidence"]["resize"]["step"] - next_start
    snapshots = [(entry.world_size, entry.abandoned) for entry in list_checkpoints(tmp_path / "saves")]
    assert snapshots == ([(3, True), (4, True)] if saves else [])
    assert_matches_reference(tmp_path, (4, 3, 4), starts[1:])
