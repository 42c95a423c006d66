"""Replicas that stop being equal: state that differs by design is restored, and corruption is never copied."""

import pytest

from tests.integration.jobs import SCRIPT, assert_identical, keepstep, reference, run_job
from tests.integration.paused_job import paused_job

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

DIVERGING = str(SCRIPT.with_name("diverging.py"))
PACED = ("--steps", "60", "--step-s", "0.03")
OFTEN, NEVER = ("--replica-check-steps", "4"), ("--replica-check-steps", "0")


def final_states(job):
    assert job.status == 0, job.output + job.worker_log()
    return {final.digest for final in job.reports.finals.values()}


@pytest.mark.parametrize(("case", "ranks"), [("small", 2), ("experts", 4)])
def test_state_that_differs_by_design_is_restored_exactly(case, ranks, references, tmp_path):
    faults = ["rank=0,step=7,at=backward", "rank=1,step=14,at=forward", "rank=0,step=21,at=backward"]
    options = (*NEVER, "--redundancy", "off")  # otherwise the private adapter is large enough for a mirror
    job = run_job(tmp_path / "run", [DIVERGING, case], ranks=ranks, spares=1, faults=faults, options=options)
    assert_identical(reference(references, [DIVERGING, case], ranks), job)
    closed = [(one["resolution"], one["bit_exact"]) for one in job.ledger("incident_closed")]
    assert closed == [("rebuilt", True)] * 3, job.output
    assert f"in {ranks // 2} shard" in job.output and "error: state" not in job.output


def test_expert_that_diverged_since_the_last_comparison_comes_from_its_partner(references, tmp_path):
    arguments = [DIVERGING, "late-experts"]
    faults = ["rank=1,step=10,at=backward", "rank=3,step=20,at=forward"]
    job = run_job(tmp_path / "run", arguments, ranks=4, spares=1, faults=faults, options=NEVER)
    assert_identical(reference(references, arguments, 4), job)
    assert [one["bit_exact"] for one in job.ledger("incident_closed")] == [True, True], job.output


def test_state_that_differs_by_design_survives_a_migration(references, tmp_path):
    arguments = (DIVERGING, "small", "--steps", "150")
    with paused_job(tmp_path, arguments, ranks=2, faults=("rank=0,step=145,at=backward",)) as job:
        job.ready("warm")
        code, output = job.migrate(0)
        assert code == 0, output
        ended = job.finish()
    assert_identical(reference(references, arguments, 2), ended)


def test_periodic_comparison_turns_a_large_average_into_per_rank_state(references, tmp_path):
    arguments, faults = [DIVERGING, "large", *PACED], ["rank=0,step=55,at=backward"]
    job = run_job(tmp_path / "run", arguments, ranks=2, spares=1, faults=faults, options=OFTEN)
    assert_identical(reference(references, arguments, 2), job)
    assert "backed up per rank: average." in job.output
    assert job.ledger("incident_closed")[0]["bit_exact"]


@pytest.mark.parametrize(("case", "at"), [("large", "backward"), ("small", "after_gate")])
def test_state_that_cannot_be_restored_is_named_and_fails_the_recovery(case, at, tmp_path, references):
    faults = [f"rank=0,step=8,at={at}"]
    job = run_job(tmp_path / "run", [DIVERGING, case], ranks=2, spares=1, faults=faults, options=NEVER)
    assert_identical(reference(references, [DIVERGING, case], 2), job)
    [incident] = job.ledger("incident_closed")
    reason = incident["evidence"]["recovery_failed"]
    assert incident["resolution"] == "rollback" and "average.0." in reason and "per_rank=" in reason


def test_corrupted_rank_is_rebuilt_from_the_majority(tmp_path):
    job = run_job(tmp_path / "run", [DIVERGING, "corrupt", *PACED], ranks=3, spares=1, options=OFTEN)
    assert len(final_states(job)) == 1
    [incident] = job.ledger("incident_closed")
    assert (incident["rank"], incident["resolution"], incident["bit_exact"]) == (0, "rebuilt", False)
    assert "silent data corruption (model.module.0.weight " in incident["reason"]


def test_corrupted_source_is_outvoted_before_a_copy(tmp_path):
    arguments, faults = [DIVERGING, "corrupt", *PACED], ["rank=3,step=12,at=backward"]
    job = run_job(tmp_path / "run", arguments, ranks=4, spares=2, faults=faults, options=NEVER)
    assert len(final_states(job)) == 1
    assert "rank 0: worker 0 has silent data corruption" in job.output
    assert not any(one["bit_exact"] for one in job.ledger("incident_closed"))


def test_sources_that_differ_without_a_majority_raise_an_alert(tmp_path):
    faults = ["rank=2,step=12,at=backward"]
    job = run_job(tmp_path / "run", [DIVERGING, "corrupt"], ranks=3, spares=1, faults=faults, options=NEVER)
    assert len(final_states(job)) == 2
    assert "replicas differ in model.module.0.weight" in job.output and "no majority" in job.output
    [incident] = job.ledger("incident_closed")
    assert not incident["bit_exact"]
    assert "differs" in keepstep("replicas", str(job.run_dir))
