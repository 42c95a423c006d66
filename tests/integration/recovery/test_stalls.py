"""Stalled jobs: a step mismatch ends the job with a diagnosis, and a slow rank is left alone."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.integration.jobs import FinishedJob, run_job
from tests.integration.nodes import cluster

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

SCRIPT = str(Path(__file__).parents[1] / "scripts" / "stalls.py")
DIAGNOSIS = "rank 1 left the loop at step 6"
SHORT_TIMEOUT = ("--hang-timeout", "3")


def run_scenarios(folder: Path, scenarios: dict[str, tuple[str, ...]]) -> dict[str, FinishedJob]:
    """Run one job per scenario, with its options. The jobs mostly wait, so they run concurrently."""
    with ThreadPoolExecutor() as pool:
        futures = {
            name: pool.submit(run_job, folder / name, [SCRIPT, name], ranks=2, spares=1, options=options)
            for name, options in scenarios.items()
        }
    return {name: future.result() for name, future in futures.items()}


def test_step_mismatch_ends_the_job_without_using_a_spare(tmp_path: Path) -> None:
    scenarios = {"epochs": SHORT_TIMEOUT, "break": (), "break-finish": (), "no-collectives": ()}
    for name, job in run_scenarios(tmp_path, scenarios).items():
        assert job.status == (1 if name == "break" else 2), job.output
        assert DIAGNOSIS in job.output, job.output
        assert len(job.ledger("generation")) == 1 and not job.ledger("incident"), job.output


def test_step_mismatch_across_nodes(tmp_path: Path) -> None:
    with cluster(tmp_path, [SCRIPT, "until"], ranks_per_node=1, spares=1) as job:
        assert job.wait_for_exit() == 2, job.last_output()
        assert DIAGNOSIS in job.ledger("end")[0]["reason"]
        assert len(job.ledger("generation")) == 1 and not job.ledger("incident")


def test_slow_and_resumed_ranks_are_not_replaced(tmp_path: Path) -> None:
    jobs = run_scenarios(tmp_path, {"slow": (), "gil": SHORT_TIMEOUT})
    for job in jobs.values():
        assert job.status == 0 and not job.ledger("incident"), job.output
    # The signal for the stack dump resumes the rank, so the job may end before the dump is collected.
    assert list(jobs["gil"].run_dir.glob("evidence/worker-*")), "the hang timeout never expired"
