"""The transparent part of the self-test: a tiny job on the CPU must survive a kill, with the right weights.

A worker runs this on a PyTorch that Keepstep was not tested with; see `keepstep.worker.process.self_test`.
"""

from __future__ import annotations

import contextlib
import json
import tempfile
from pathlib import Path

from keepstep.core.failure_reports import SELF_TEST_FAILED
from keepstep.core.job.protection.required_protection import PROTECTION_REQUIRED
from keepstep.tools.local_job import JobFailed, LaunchedJob, stoppable

WORKLOAD = "keepstep.transparent.startup.self_test_workload"
TIMEOUT_S = 200.0  # less than the calling worker waits, so that the job is stopped in order
_ERROR_PREFIX = "keepstep: error: "
_ENVIRONMENT = {
    "CUDA_VISIBLE_DEVICES": "",
    "OMP_NUM_THREADS": "1",
    "KEEPSTEP_FAULTS": json.dumps(["rank=1,step=6,at=backward"]),
    "KEEPSTEP_PRELOAD": "torch",  # imported once for all workers
    "KEEPSTEP_REQUIRE_PROTECTION": "1",
    "KEEPSTEP_DRILL_INTERVAL": "0",
    "KEEPSTEP_SOURCES": "none",  # the job around it watches the node
}


def why_recovery_fails() -> str | None:
    """Run the job, and return what went wrong, or None."""
    with (
        stoppable(),
        tempfile.TemporaryDirectory(prefix="keepstep-self-test-", ignore_cleanup_errors=True) as directory,
        contextlib.chdir(directory),  # the user's directory may have a settings file
        LaunchedJob(
            WORKLOAD,
            (),
            module=True,
            ranks=2,
            spares=1,
            run_dir=Path(directory, "run"),
            environment=_ENVIRONMENT,
        ) as job,
    ):
        try:
            exit_code = job.wait_for_exit(timeout_s=TIMEOUT_S)
        except JobFailed:
            return f"a test job did not finish within {TIMEOUT_S:.0f} s"
        if exit_code != 0:
            errors = (line for line in job.console_lines() if line.startswith(_ERROR_PREFIX))
            error = next(errors, job.last_output(1)).removeprefix(_ERROR_PREFIX)
            return error.rpartition(PROTECTION_REQUIRED)[2]  # the user has not passed that flag
        incidents = job.incidents()
    if [incident["steps_lost"] for incident in incidents] != [0]:
        return "a test job did not recover from a kill in one incident without a lost step"
    return incidents[0].get("inexact_reason")


if __name__ == "__main__" and (reason := why_recovery_fails()):
    raise SystemExit(SELF_TEST_FAILED + reason)
