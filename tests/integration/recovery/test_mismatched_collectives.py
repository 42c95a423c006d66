"""Collectives that can never match end a model-aware job."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.integration.jobs import run_job

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

SCRIPT = str(Path(__file__).parents[1] / "scripts" / "mismatch.py")
DIAGNOSES = {"before": "mismatched collectives", "after": "the ranks are deadlocked"}


def test_extra_barrier_ends_the_job_with_every_stack(tmp_path: Path) -> None:
    with ThreadPoolExecutor() as pool:  # the jobs mostly wait
        jobs = pool.map(lambda case: run_job(tmp_path / case, [SCRIPT, case], ranks=2, spares=0), DIAGNOSES)
    for job, diagnosis in zip(jobs, DIAGNOSES.values(), strict=True):
        assert job.status == 1 and not job.ledger("incident"), job.output
        assert all(text in job.output for text in (diagnosis, "Stack of rank 0", "Stack of rank 1")), (
            job.output
        )
