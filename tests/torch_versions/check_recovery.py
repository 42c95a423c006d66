"""A short recovery matrix on the CPU for `make test-torch`. The file name keeps it out of `make test`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.jobs import assert_identical, run_job

KILLS = ("rank=1,step=5,at=backward", "rank=0,step=10,at=forward")


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("prefork")
@pytest.mark.parametrize(
    ("flags", "ranks"),
    [
        pytest.param("--parallel ddp --norm --scaler --workers 1", 2, id="ddp"),
        pytest.param("--parallel hsdp --symmetric --accumulate 2 --aside", 4, id="hsdp"),
        pytest.param("--parallel tp --no-loader", 4, id="tp"),
        pytest.param("--parallel pp --no-loader", 4, id="1f1b"),
    ],
)
def test_recovery_from_kills(flags: str, ranks: int, tmp_path: Path) -> None:
    arguments = f"{flags} --depth 2 --epochs 9 --until 14".split()
    baseline = run_job(tmp_path / "baseline", arguments, ranks=ranks)
    assert baseline.status == 0, baseline.output
    job = run_job(tmp_path / "run", arguments, ranks=ranks, spares=1, faults=KILLS)
    assert_identical(baseline, job)
    assert [incident["steps_lost"] for incident in job.ledger("incident_closed")] == [0, 0], job.output
