"""A job whose kernels are not deterministic gets one calm line about its drills, unless they point to missing state."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from tests.transparent.harness import JobDescription, run_protected
from tests.transparent.harness.drills import BACK_TO_BACK, Drills, drill_results

pytestmark = [pytest.mark.timeout(400), pytest.mark.usefixtures("baselines")]

SCRIPT = Path(__file__).parent / "scripts" / "ordinary_kernels.py"


def lines_about_drills(tmp_path: Path, case: str, ranks: int) -> list[str]:
    """Run a job that only a difference keeps from drilling all the time, and return those lines of its console."""
    job = JobDescription(
        SCRIPT,
        [case],
        ranks=ranks,
        options=BACK_TO_BACK,
        environment={"KEEPSTEP_VERBOSE": "0"},
        timeout_s=300,
    )
    outcome = run_protected(tmp_path, job, [Drills()])
    assert outcome.exit_code == 0, outcome.describe()
    results = [note["result"] for note in drill_results(outcome.run_dir)]
    assert results == ["steps_differ"] * ranks, outcome.describe()
    verification = status_of(RunDirectory(outcome.run_dir))["verification"]
    assert not verification["verified"] and "a drill restored rank 0 exactly" in verification["reason"]
    return re.findall(r"(?m)^keepstep: (.*(?:drill |verified).*)", outcome.console)


@pytest.mark.parametrize(("case", "ranks"), [("plain", 2), ("warn_only", 1)])
def test_rounding_gets_one_calm_line(tmp_path: Path, case: str, ranks: int) -> None:
    [line] = lines_about_drills(tmp_path, case, ranks)
    assert line.startswith("recoveries lose no step, but stay unverified")


@pytest.mark.parametrize(
    ("case", "evidence"),
    [("deterministic", "deterministic algorithms are on"), ("batches", "its batches differ")],
)
def test_evidence_of_missing_state_gets_a_warning(tmp_path: Path, case: str, evidence: str) -> None:
    [line] = lines_about_drills(tmp_path, case, ranks=1)
    assert line.startswith("warning: ") and evidence in line
