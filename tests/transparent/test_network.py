"""Jobs on several nodes: all replicas send a replacement's tensors, and a stuck commit barrier is retried."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

import pytest

from tests.integration.recovery.test_stalled_network import PROMPT_RETRIES, SCRIPT, assert_retried
from tests.transparent.harness import JobDescription, assert_continues, run_baseline, run_protected

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]


def test_tensors_come_from_several_replicas_of_which_one_may_die(tmp_path: Path) -> None:
    job = JobDescription(SCRIPT, ["transparent", "cpu", "1500"], ranks=3, nodes=3)
    baseline = run_baseline(tmp_path / "baseline", dataclasses.replace(job, nodes=1, spares=0))
    # Rank 0 is an extra source at step 4, and rank 1 the preferred one at step 9. Each dies once it has sent data.
    # Without a fault nothing proves that a source is used, because a faster one may take over all its work.
    faults = ["rank=1,step=4,at=backward", "rank=0,step=4,at=transfer_source"]
    faults += ["rank=0,step=9,at=backward", "rank=1,step=9,at=transfer_source"]
    job = dataclasses.replace(job, environment={"KEEPSTEP_FAULTS": json.dumps(faults)})
    (markers := tmp_path / "faults").mkdir()
    for node in range(job.nodes + job.spares):  # otherwise each node would inject every fault
        (run_dir := tmp_path / "protected" / f"run-node{node}").mkdir(parents=True)
        (run_dir / "faults").symlink_to(markers)
    outcome = run_protected(tmp_path / "protected", job)
    assert_continues(baseline, outcome)
    assert [victim["rank"] for found in outcome.incidents for victim in found["victims"]] == [1, 0, 0, 1]
    assert all(
        "inexact_reason" not in incident and not incident["steps_lost"] for incident in outcome.incidents
    )


@pytest.mark.root  # recent kernels do not let an ordinary user attach a filter to a TCP socket
def test_stuck_commit_barrier_is_retried(tmp_path: Path) -> None:
    job = JobDescription(SCRIPT, ["transparent", "cpu"], nodes=2, spares=0, options=PROMPT_RETRIES)
    baseline = run_baseline(tmp_path / "baseline", job)
    outcome = run_protected(
        tmp_path / "protected",
        dataclasses.replace(
            job, environment={"TEST_STALLS": "barrier:6", "TEST_BLOCKED": str(tmp_path / "blocked")}
        ),
    )
    assert_continues(baseline, outcome)
    assert_retried(outcome.incidents, "the commit barrier")


def test_collective_that_a_retry_does_not_help_still_times_out(tmp_path: Path) -> None:
    options = ("--timeouts", "collective=1,communicator=1", "--max-restarts", "0")
    outcome = run_protected(tmp_path, JobDescription("stuck.py", ["roots"], spares=0, options=options))
    console = " ".join(outcome.console.split())
    assert outcome.exit_code == 1 and "Timed out after 25 s in broadcast" in console, outcome.describe()
    assert [incident["generations"] for incident in outcome.incidents] == [[1]], outcome.describe()
