"""Changes that only the lost rank has made are restored, or the incident names what may be missing."""

import pytest

from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from tests.transparent.harness import JobDescription, Kill, check, run_protected
from tests.transparent.harness.drills import Drills

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]


def test_changes_to_large_data_hooks_settings_and_sizes_are_recovered_exactly(tmp_path):
    plan = [Drills(), Kill(15), Kill(19)]
    outcome = check(tmp_path, JobDescription("rank_changes.py", preload=("torch._dynamo",)), plan)

    for incident in outcome.incidents:
        assert incident["bit_exact"], incident
        assert incident["assumed_constant"] == ["objects deep inside the globals of libraries"]


def test_data_that_cannot_be_checked_at_every_step_is_named(tmp_path):
    eager = {"TORCHDYNAMO_DISABLE": "1"}
    job = JobDescription("rank_changes.py", ["images"], preload=("torch._dynamo",), environment=eager)
    outcome = run_protected(tmp_path, job, [Kill(10)])
    (incident,) = outcome.incidents

    assert "images could not be checked" in outcome.console.partition("SIGKILL")[0], outcome.describe()
    assert "images" in incident["assumed_constant"]
    assert "images could not be checked" in incident["unverified"] and not incident["bit_exact"]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        ("shared", "labels: it shares memory with a file or another process"),
        ("images", "images could not be checked"),
    ],
    ids=["shared", "images"],
)
def test_large_data_that_a_restore_may_miss_changes_the_status(tmp_path, data, reason):
    job = JobDescription("rank_changes.py", [data], environment={"TORCHDYNAMO_DISABLE": "1"})
    outcome = run_protected(tmp_path, job)

    verification = status_of(RunDirectory(outcome.run_dir))["verification"]
    assert verification["census"] == "failed" and reason in verification["reason"], verification
