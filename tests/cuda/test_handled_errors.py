"""A GPU error is recovered whichever library words it, and whatever the script turns it into."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration import jobs

SCRIPT = str(Path(__file__).parent / "scripts" / "handled_errors.py")
FORMS = ["unrelated_exception", "wrapped", "exit_code", "own_hook"]

pytestmark = [pytest.mark.timeout(400), pytest.mark.parametrize("mode", ["transparent", "model-aware"])]


def test_each_form_is_recovered_as_a_hardware_failure(stub, mode):
    job = stub.assert_recovers([SCRIPT, mode], extra=FORMS, spares=len(FORMS), timeout_s=300)
    assert [incident["cause"] for incident in job.ledger("incident_closed")] == ["hardware"] * len(FORMS)


def test_assert_that_cublas_reports_is_the_scripts_error(stub, mode):
    job = stub.run([SCRIPT, mode, "assert_in_cublas"], spares=1)
    assert job.status == 1 and "the script failed in rank 1" in job.output, job.output


def test_injected_error_is_recovered_through_the_scripts_handlers(lane, mode):
    program = [str(jobs.SCRIPT.with_name("error_handlers.py")), mode, "skip", "unrelated"]
    faults = ["rank=1,step=5,kind=gpu-error", "rank=0,step=10,at=backward,kind=gpu-error"]
    job = lane.assert_recovers(program, *faults, spares=2, timeout_s=300)
    assert [incident["cause"] for incident in job.ledger("incident_closed")] == ["hardware"] * 2


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_error_in_keepsteps_own_kernels_does_not_end_protection(stub, mode, layout):
    delays = {6: 0, 10: 4, 14: 12, 18: 25, 22: 45}
    faults = " ".join(f"ecc_error={kernels}:1:commit-{step}" for step, kernels in delays.items())
    program = [str(jobs.SCRIPT.with_name("node_faults.py")), mode, layout]
    job = stub.run(program, spares=len(delays), env={"TEST_FAULTS": faults}, timeout_s=300)
    # A rank that fails in its update has not written that step's time, so only the final states are comparable.
    assert job.status == 0 and len(job.reports.finals) == 2, job.output
    assert job.reports.finals == stub.baseline(program, 2).reports.finals
    incidents = job.ledger("incident_closed")
    outcomes = [(found["cause"], found["steps_lost"], found.get("inexact_reason")) for found in incidents]
    assert outcomes == [("hardware", 0, None)] * len(delays)
