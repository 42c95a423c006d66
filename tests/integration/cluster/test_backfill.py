"""A backfill job on the only spare is evicted when a rank dies, then resumes and finishes."""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.integration.jobs import assert_identical, keepstep, reference
from tests.integration.paused_job import paused_job
from tests.integration.recovery.test_migration import CASES

SCRIPT = Path(__file__).parents[1] / "scripts" / "backfill_job.py"


def fill_command(run_dir: Path, *words: str) -> str:
    return keepstep("fill", words[0], "--run", str(run_dir), *words[1:])


def _is_backfill_or_generation(body: dict[str, Any]) -> bool:
    """Return whether a ledger entry is about the backfill job or a generation."""
    return body.get("about") == "fill" or "ranks" in body


@pytest.mark.timeout(240)
def test_backfill_job_is_evicted_for_a_replacement_and_resumes(references: Path, tmp_path: Path) -> None:
    arguments = CASES["ddp with BatchNorm, a hot spare"][0]
    baseline = reference(references, arguments, 2)
    work = tmp_path / "work"
    work.mkdir()
    with paused_job(tmp_path, arguments, ranks=2, spares=1) as job:
        job.ready("hot")
        fill_command(job.run_dir, "add", "--directory", str(work), "--", sys.executable, str(SCRIPT), ".")
        log = job.run_dir / "fill" / "fill-1.log"
        job.wait_for(lambda s: log.exists() and "run 1 from step 0" in log.read_text(), "the backfill job")
        assert "running" in fill_command(job.run_dir, "list")
        os.kill(job.worker(1), signal.SIGKILL)
        job.permit.write_text("40")
        job.wait_for(lambda s: s["fill"][0]["stage"] == "done", "the end of the backfill job")
        assert job.status()["step"] <= 40
        job.resume()
        ended = job.finish()
    assert_identical(baseline, ended)
    (incident,) = ended.ledger("incident_closed")
    assert (incident["cause"], incident["resolution"]) == ("death", "rebuilt") and incident["steps_lost"] == 0
    assert [body["ranks"] for body in ended.ledger("generation")] == [[0, 1], [0, 2]]
    stages = [note["stage"] for note in ended.ledger("note") if note["about"] == "fill"]
    assert stages == ["queued", "running", "leaving", "queued", "running", "done"]
    order = [
        body.get("stage") or body.get("number") for body in ended.ledger() if _is_backfill_or_generation(body)
    ]
    assert order.index(1) > order.index("leaving") + 1, (
        "the spare must get its rank only after the backfill job has exited"
    )
    finished = json.loads((work / "done.json").read_text())
    assert finished["runs"] == 2 and finished["resumes_without_flag"] == 0
    assert finished["same"], "the resumed job must match an uninterrupted one"
    assert finished["loss_decrease"] > 1
    assert "evicting backfill job 1 from slot 2 of node0: its spare is needed for rank 1" in ended.output
