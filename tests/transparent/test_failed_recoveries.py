"""A recovery is right, or the job restarts, rolls back or ends instead."""

import dataclasses

import pytest

from keepstep.core.repeated_step import UNREPEATABLE_SCRIPT
from keepstep.exit_codes import EXIT_RECOVERY_FAILED
from tests.transparent.harness import (
    JobDescription,
    Kill,
    assert_continues,
    check,
    run_protected,
    shared_baseline,
)
from tests.transparent.harness.commands import command

pytestmark = pytest.mark.timeout(900)
LAYOUTS = pytest.mark.parametrize("layout", ["ddp", "fsdp"])
AFTER_STEP_12 = [Kill(12, at="backward")]


def job_of(tmp_path, *arguments, options=()):
    return JobDescription(
        "unrecoverable.py",
        arguments,
        checkpoints=tmp_path / "checkpoints",
        options=("--drill-interval", "0", *options),
        unverified="",
        timeout_s=600,
    )


@pytest.mark.parametrize(
    ("layout", "case", "ranks"),
    [("ddp", "rotating", (1,)), ("fsdp", "rotating", (0, 1)), ("ddp", "decaying", (0,))],
)
def test_replacement_sees_the_files_that_a_peer_has_changed_since(tmp_path, layout, case, ranks):
    job = dataclasses.replace(job_of(tmp_path, layout, case), checkpoints=None)
    kills = [Kill(step, ranks=ranks, at="backward") for step in (6, 12)]
    outcome = check(tmp_path, job, kills)
    assert [incident["resolution"] for incident in outcome.incidents] == ["rebuilt"] * 2, outcome.describe()
    assert not any("inexact_reason" in incident for incident in outcome.incidents), outcome.describe()


@LAYOUTS
def test_replacement_that_takes_another_path_restarts_all_ranks_from_the_last_step(tmp_path, layout):
    job = job_of(tmp_path, layout, "unseen")
    outcome = run_protected(tmp_path / "protected", job, AFTER_STEP_12)
    assert_continues(shared_baseline(tmp_path / "baseline", job), outcome)
    [incident] = outcome.incidents
    assert "took another path" in incident["evidence"]["recovery_failed"], outcome.describe()
    assert (incident["resolution"], incident["steps_lost"]) == ("rollback", 0)


def test_missed_write_rolls_back_to_a_checkpoint(tmp_path):
    job = job_of(tmp_path, "ddp", "shrinking", options=("--checkpoint-every", "5steps"))
    outcome = run_protected(tmp_path / "protected", job, AFTER_STEP_12)
    assert_continues(shared_baseline(tmp_path / "baseline", job), outcome)
    [incident] = outcome.incidents
    assert incident["evidence"]["recovery_faults"]["faults"] == ["lost_state"], outcome.describe()
    assert incident["resolution"] == "rollback" and incident["steps_lost"] in (2, 7)


@LAYOUTS
def test_native_sampler_ends_the_job_at_its_last_good_step(tmp_path, layout):
    job = job_of(tmp_path, layout, "native")
    outcome = run_protected(tmp_path / "protected", job, AFTER_STEP_12)
    assert outcome.exit_code == EXIT_RECOVERY_FAILED, outcome.describe()
    last_line = outcome.console.splitlines()[-1]
    assert "the recovery failed" in last_line and "start the job again" in outcome.console, outcome.describe()
    assert "step 12 is saved" in outcome.ledger("end")[0]["reason"]

    resumed = run_protected(tmp_path / "resumed", job, after=outcome)
    assert resumed.exit_code == 0 and "resumed at step 12" in resumed.console, resumed.describe()
    expected = shared_baseline(tmp_path / "baseline", job).weights(1, "step")[12]
    assert resumed.weights(1, "step")[0] == expected


@LAYOUTS
def test_script_that_does_not_repeat_itself_is_recovered(tmp_path, layout):
    outcome = run_protected(
        tmp_path, job_of(tmp_path, layout, "random"), [Kill(6, at="backward"), *AFTER_STEP_12]
    )
    assert outcome.exit_code == 0 and not outcome.pending, outcome.describe()
    for incident in outcome.incidents:
        assert (incident["resolution"], incident["steps_lost"]) == ("rebuilt", 0), outcome.describe()
        assert UNREPEATABLE_SCRIPT in incident["unverified"]
    assert ["step_trial" in incident["evidence"] for incident in outcome.incidents] == [True, False]


@pytest.mark.parametrize(
    "fault", [Kill(6, node=True), command("migrate", "--rank", "1")], ids=["node", "migration"]
)
@pytest.mark.parametrize(("case", "exit_code"), [("native", EXIT_RECOVERY_FAILED), ("random", 0)])
def test_loader_that_rereads_other_batches_is_tried_without_a_first_attempt(tmp_path, fault, case, exit_code):
    job = dataclasses.replace(job_of(tmp_path, "ddp", case, "workers"), nodes=2)
    outcome = run_protected(tmp_path / "protected", job, [fault])
    assert outcome.exit_code == exit_code, outcome.describe()
    assert ("such as a loader's position" in outcome.console) == bool(exit_code), outcome.describe()
    assert ("does not repeat itself" in outcome.console) != bool(exit_code), outcome.describe()
    assert not outcome.incidents[0]["steps_lost"], outcome.describe()
