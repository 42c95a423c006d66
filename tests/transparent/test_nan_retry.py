"""`--on-nan retry` repeats a step whose gradients hold NaN, and ends the job if it cannot get past that step."""

import json

import pytest

from keepstep.exit_codes import EXIT_NAN, EXIT_USAGE
from keepstep.ledger.checkpoints import list_checkpoints
from tests.integration.checkpoints.test_nan_weights import SCRIPT as BOTH_MODES
from tests.transparent.harness import JobDescription, assert_continues, check, run_protected, shared_baseline

pytestmark = pytest.mark.timeout(400)
LAYOUTS = pytest.mark.parametrize("layout", ["ddp", "fsdp"])
BAD_BATCH = "bad.lock"  # lock files have no journal, so a retry sees that this one was deleted
RETRY = ("--on-nan", "retry")


def job_of(folder, *arguments, faults=(), options=(), **more):
    environment = {"BAD_BATCH": str(folder / BAD_BATCH), "KEEPSTEP_FAULTS": json.dumps(faults)}
    return JobDescription(
        "nan_gradients.py", arguments, options=(*RETRY, *options), environment=environment, **more
    )


def retried(folder, job, *, has_bad_batch=False):
    """Assert that the job equals its baseline without losing a step, and return its incidents."""
    baseline = shared_baseline(folder / "baseline", job)
    if has_bad_batch:
        (folder / BAD_BATCH).touch()
    outcome = run_protected(folder / "protected", job)
    assert_continues(baseline, outcome)
    results = {
        (found["resolution"], found["steps_lost"], found["steps_recomputed"]) for found in outcome.incidents
    }
    assert results == {("rebuilt", 0, 1)}, outcome.describe()
    return outcome.incidents


def stopped(folder, job):
    """Assert that a lasting NaN ends the job, and return the outcome."""
    (folder / BAD_BATCH).touch()
    outcome = run_protected(folder / "stopped", job)
    assert outcome.exit_code == EXIT_NAN and not outcome.leftovers, outcome.describe()
    return outcome


@LAYOUTS
def test_passing_nan_costs_no_step(tmp_path, layout):
    job = job_of(
        tmp_path,
        layout,
        faults=["rank=1,step=6,kind=nan"],
        spares=0,
        options=["--max-restarts", "0"],
        unverified="drill",
    )
    [incident] = retried(tmp_path, job)
    assert incident["cause"] == "nan" and incident["restarted_in_place"] == [0, 1]
    assert incident["reason"] == (
        "step 6 has NaN gradients (only the loss of rank 1 was not finite), but the NaN did not recur in a retry"
    )


@pytest.mark.parametrize(("layout", "nodes"), [("ddp", 1), ("ddp", 2), ("fsdp", 2)])
def test_consecutive_steps_each_get_a_retry(tmp_path, layout, nodes):
    faults = ["rank=0,step=6,at=backward,kind=nan", "rank=1,step=7,at=backward,kind=nan"]
    incidents = retried(tmp_path, job_of(tmp_path, layout, faults=faults, nodes=nodes))
    assert [incident["reason"] for incident in incidents] == [
        f"step {step} has NaN gradients, but the NaN did not recur in a retry" for step in (6, 7)
    ]


def test_fourth_step_can_be_repeated(tmp_path):
    assert len(retried(tmp_path, job_of(tmp_path, "ddp", faults=["rank=0,step=3,kind=nan"]))) == 1


def test_nan_in_one_shard_makes_all_ranks_repeat_the_step(tmp_path):
    [incident] = retried(tmp_path, job_of(tmp_path, "fsdp", "shard"), has_bad_batch=True)
    assert "only in the shard of rank 1" in incident["reason"] and incident["restarted_in_place"] == [0, 1]


@LAYOUTS
@pytest.mark.parametrize("place", ["gate", "transfer_target"], ids=["before", "during"])
def test_kill_around_the_retry_costs_no_step(tmp_path, layout, place):
    faults = ["rank=1,step=6,kind=nan", f"rank=1,step=6,at={place}"]
    [incident] = retried(tmp_path, job_of(tmp_path, layout, faults=faults))
    assert [victim["rank"] for victim in incident["victims"]] == [1]


@LAYOUTS
def test_recurring_nan_leaves_a_checkpoint_of_the_last_good_step(tmp_path, layout):
    # A resume appends the line after the saved update again.
    job = job_of(tmp_path, layout, checkpoints=tmp_path / "saved", volatile=["losses-*"])
    baseline = shared_baseline(tmp_path / "baseline", job)
    first = stopped(tmp_path, job)
    [end] = first.ledger("end")
    assert end["reason"].startswith("step 8 has NaN gradients") and "recurred" in end["reason"]
    newest = list_checkpoints(job.checkpoints)[0]
    assert (newest.step, newest.has_nan) == (8, False), first.describe()
    (tmp_path / BAD_BATCH).unlink()
    second = run_protected(tmp_path / "resumed", job, after=first)
    assert second.ledger("generation")[0]["start_step"] == 8
    assert_continues(baseline, first, second)


@pytest.mark.parametrize("arguments", [["ddp"], ["ddp", "fused"], ["fsdp", "fused"]], ids="-".join)
def test_overflow_that_a_scaler_handles_is_not_retried(tmp_path, arguments):
    assert not check(tmp_path, job_of(tmp_path, *arguments, "scaler")).incidents


@pytest.mark.parametrize(
    ("arguments", "faults", "step"),
    [(["hash"], [], 8), (["thread"], [], 8), ([], ["rank=0,step=0,kind=nan"], 0)],
    ids=["no snapshot", "no barrier", "first step"],
)
def test_nan_in_an_unprotected_step_ends_the_job(tmp_path, arguments, faults, step):
    outcome = stopped(tmp_path, job_of(tmp_path, "ddp", *arguments, faults=faults))
    [end] = outcome.ledger("end")
    assert end["reason"].startswith(f"step {step} has NaN") and "cannot be repeated" in end["reason"]
    assert max(seen.step for seen in outcome.announcements) == step


def test_model_aware_script_is_rejected_before_it_trains(tmp_path):
    outcome = run_protected(tmp_path, JobDescription(BOTH_MODES, ["model-aware", "ddp", "5"], options=RETRY))
    assert outcome.exit_code == EXIT_USAGE and "needs transparent mode" in outcome.console, outcome.describe()
    assert not outcome.ledger("generation")
