"""By default, the ranks of a GPU node stay together."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.cuda.lane import TRAIN, Lane
from tests.integration.jobs import environment, keepstep
from tests.integration.nodes import Cluster, permit

pytestmark = pytest.mark.timeout(600)

FSDP = str(Path(__file__).parent / "scripts" / "paced_fsdp.py")


def places(job: Cluster) -> list[tuple[str, int]]:
    """Return the node and slot of each rank."""
    workers = {note["worker"]: note for note in job.ledger("note") if note["about"] == "worker"}
    return [
        (workers[number]["node"], workers[number]["slot"]) for number in job.ledger("generation")[-1]["ranks"]
    ]


def train_until_protected(job: Cluster, incidents: int) -> None:
    """Train until these incidents are over and mirrors are complete, ever more slowly so as not to finish first."""
    due_s, pause_s = 0.0, 0.2

    def protected() -> bool:
        nonlocal due_s, pause_s
        permitted = int((job.folder / "permit").read_text())
        # The status stands still until the ranks enter a new generation, which they do in their next step.
        status = job.status()
        if time.monotonic() >= due_s and (
            status["step"] >= permitted - 1 or status["state"] in ("migrating", "recovering")
        ):
            permit(job.folder, permitted + 1)
            due_s, pause_s = time.monotonic() + pause_s, pause_s * 1.3
        if len(job.ledger("incident_closed")) < incidents:
            return False
        described = any(note["about"] == "state" for note in job.ledger("note"))
        return described and not (job.status()["mirrors"] or {}).get("uncovered_ranks")

    job.wait_until(protected, 180, f"protection after {incidents} incidents", poll_s=0.2)


@pytest.mark.parametrize("script", [TRAIN, FSDP], ids=["model-aware", "transparent"])
def test_rank_keeps_its_gpu_until_that_is_lost(stub: Lane, tmp_path: Path, script: str) -> None:
    arguments = (script, "--steps", "60")
    baseline = stub.baseline(arguments, 4)
    permit(tmp_path, 8)
    command = (*arguments, "--permit", str(tmp_path / "permit"))
    with Cluster(tmp_path, command, spares=2, environment=environment()) as job:
        for name, gpus in (("node0", "0,1"), ("node1", "2,3"), ("spare0", "4,5")):
            job.add(name, slots=2, spare=name == "spare0", prefix=("env", f"CUDA_VISIBLE_DEVICES={gpus}"))
        job.wait_for_spares(["warm", "warm"], 180)
        train_until_protected(job, 0)
        initial = places(job)
        job.nodes["node1"].workers()[job.ledger("generation")[-1]["ranks"][3]].kill()
        train_until_protected(job, 1)
        assert places(job) == initial

        report = ("--node", "node1", "--gpu", "0", "--kind", "xid", "--code", "95", "--severity", "critical")
        keepstep("health", "report", "--run", str(job.run.path), *report)
        train_until_protected(job, 3)
        assert places(job) == [*initial[:2], ("spare0", 0), ("spare0", 1)]
        permit(tmp_path, 1000)
        assert job.wait_for_exit() == 0, job.last_output()
        assert [incident["steps_lost"] for incident in job.ledger("incident_closed")] == [0, 0, 0]
        finals = job.reports().finals
    assert [finals[rank].digest for rank in range(4)] == [
        baseline.reports.finals[rank].digest for rank in range(4)
    ]
