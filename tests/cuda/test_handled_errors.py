"""A GPU error is recovered whichever library words it, and whatever the script turns it into."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration import jobs

SCRIPT = str(Path(__file__).parent / "scripts" / "handled_errors.py")
FORMS = ["unrelated_exception", "wrapped", "exit_code", "own_hook"]

pytestmark = [pytest.mark.timeout(400), pytest.mark.parametrize("mode", ["transparent", "model-aware"])]


def test_each_form_is_recovered_as_a_hardware_failure(stub, tmp_path, mode):
    job = stub.assert_recovers(
        [SCRIPT, mode], extra=[str(tmp_path), *FORMS], spares=len(FORMS), timeout_s=300
    )
    assert [incident["cause"] for incident in job.ledger("incident_closed")] == ["hardware"] * len(FORMS)


def test_assert_that_cublas_reports_is_the_scripts_error(stub, tmp_path, mode):
    job = stub.run([SCRIPT, mode, str(tmp_path), "assert_in_cublas"], spares=1)
    assert job.status == 1 and "the script failed in rank 1" in job.output, job.output


def test_injected_error_is_recovered_through_the_scripts_handlers(lane, mode):
    program = [str(jobs.SCRIPT.with_name("error_handlers.py")), mode, "skip", "unrelated"]
    faults = ["rank=1,step=5,kind=gpu-error", "rank=0,step=10,at=backward,kind=gpu-error"]
    job = lane.assert_recovers(program, *faults, spares=2, timeout_s=300)
    assert [incident["cause"] for incident in job.ledger("incident_closed")] == ["hardware"] * 2
