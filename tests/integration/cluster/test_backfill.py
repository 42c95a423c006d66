"""A fill job on the only spare of a job that trains: evicted for a dead rank, resumed afterwards, finished."""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.integration.jobs import assert_identical, keepstep, reference
from tests.integration.recovery.test_migration import CASES, moving

SCRIPT = Path(__file__).parents[1] / "scripts" / "fill_job.py"


def told(run_dir: Path, *words: str) -> str:
    return keepstep("fill", words[0], "--run", str(run_dir), *words[1:])


def _matters(body: dict[str, Any]) -> bool:
    """An entry about the fill job, or a generation."""
    return body.get("about") == "fill" or "ranks" in body


@pytest.mark.timeout(240)
def test_the_only_spare_runs_a_job_that_makes_room_for_a_rank_and_comes_back(
    references: Path, tmp_path: Path
) -> None:
    arguments = CASES["ddp with BatchNorm, a hot spare"][0]
    undisturbed = reference(references, arguments, 2)
    work = tmp_path / "work"
    work.mkdir()
    with moving(tmp_path, arguments, ranks=2, spares=1) as job:
        job.ready("hot")
        told(job.run_dir, "add", "--directory", str(work), "--", sys.executable, str(SCRIPT), ".")
        log = job.run_dir / "fill" / "fill-1.log"
        job.wait_for(lambda s: log.exists() and "run 1 from step 0" in log.read_text(), "the fill job")
        assert "running" in told(job.run_dir, "list")
        os.kill(job.worker(1), signal.SIGKILL)
        job.permit.write_text("40")
        job.wait_for(lambda s: s["fill"][0]["stage"] == "done", "the end of the fill job")
        assert job.status()["step"] <= 40
        job.free()
        ended = job.finish()
    assert_identical(undisturbed, ended)
    (incident,) = ended.ledger("incident_closed")
    assert (incident["cause"], incident["resolution"]) == ("death", "rebuilt") and incident["steps_lost"] == 0
    assert [body["ranks"] for body in ended.ledger("generation")] == [[0, 1], [0, 2]]
    stages = [note["stage"] for note in ended.ledger("note") if note["about"] == "fill"]
    assert stages == ["queued", "running", "leaving", "queued", "running", "done"]
    order = [body.get("stage") or body.get("number") for body in ended.ledger() if _matters(body)]
    assert order.index(1) > order.index("leaving") + 1, (
        "the spare got its rank only when the fill job had left"
    )
    finished = json.loads((work / "done.json").read_text())
    assert finished["runs"] == 2 and finished["unasked"] == 0
    assert finished["same"], "it trained what it would have trained undisturbed"
    assert finished["learnt"] > 1
    assert "fill job 1 must leave slot 2 of node0: its spare is needed for rank 1" in ended.output
