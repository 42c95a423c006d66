"""Jobs that compute gradients for long without an `optimizer.step()`."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.integration.jobs import keepstep
from tests.integration.paused_job import paused_job

pytestmark = pytest.mark.integration

SCRIPT = str(Path(__file__).parent / "scripts" / "own_updates.py")


def is_reported(status: dict) -> bool:
    protection = status["protection"]
    return "300 backward passes" in protection["reason"] and not (protection["on"] or protection["starting"])


def test_failure_of_a_job_with_its_own_updates_claims_no_step_count(tmp_path):
    with paused_job(tmp_path, (SCRIPT, "grad", str(tmp_path)), ranks=2, spares=0) as job:
        job.wait_for(is_reported, "the report")
        assert "protection off" in job.cli("status")
        os.kill(job.worker(1), signal.SIGKILL)
        output = job.finish().output
        assert "protection off: Keepstep has seen no step()" in output and "steps lost" not in output, output
        assert "unknown" in job.cli("incidents")
    assert "plus all steps" in " ".join(keepstep("guarantee", "report", str(job.run_dir)).split())


def test_job_is_protected_from_its_late_first_steps(tmp_path):
    arguments = (SCRIPT, "backward", str(tmp_path))
    with paused_job(tmp_path, arguments, ranks=2, spares=0, options=("--require-protection",)) as job:
        job.wait_for(is_reported, "the report")
        (tmp_path / "use-optimizer").touch()
        job.wait_for(lambda status: status["state"] == "running" and status["protection"]["on"], "protection")
        assert not job.ledger("incident")
