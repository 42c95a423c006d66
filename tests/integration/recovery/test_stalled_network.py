"""A collective whose packets are lost is retried by the same workers, and a slow one is left alone."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration import jobs

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400), pytest.mark.usefixtures("prefork")]

SCRIPT = str(jobs.SCRIPT.with_name("stalled_network.py"))
PROMPT_RETRIES = ("--timeouts", "collective=1")


def assert_retried(incidents: list[dict], *names: str) -> None:
    assert len(incidents) == len(names), incidents
    for incident, name in zip(incidents, names, strict=True):
        assert name in incident["reason"] and "all its members have entered" in incident["reason"], incident
        assert not (incident["victims"] or incident["steps_lost"] or incident.get("restarted_in_place")), (
            incident
        )
        assert "inexact_reason" not in incident, incident


@pytest.mark.root  # recent kernels do not let an ordinary user attach a filter to a TCP socket
@pytest.mark.parametrize("mode", ["transparent", "model-aware"])
def test_only_a_collective_without_traffic_is_retried(tmp_path: Path, mode: str) -> None:
    arguments = (SCRIPT, mode, "cpu")
    stalls = {"TEST_STALLS": "slow:6 backward:9"}
    job = jobs.run_job(tmp_path / "run", arguments, ranks=2, options=PROMPT_RETRIES, env=stalls)
    jobs.assert_identical(jobs.reference(tmp_path, arguments, 2), job)
    assert_retried(job.ledger("incident_closed"), "all_reduce")
