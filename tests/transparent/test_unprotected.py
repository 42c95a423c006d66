"""A job whose protection has ended for good stops paying for it, and is still supervised."""

from __future__ import annotations

import pytest

from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from tests.support.waiting import wait_until
from tests.transparent.harness import Call, JobDescription, Kill, check, run_protected
from tests.transparent.step_costs import assert_no_bookkeeping, step_costs

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

SHORT_HANG_TIMEOUT = ("--hang-timeout", "8")


def job_with(*arguments: str, spares: int = 0, options: tuple[str, ...] = ()) -> JobDescription:
    arguments = ("symmetric-memory", *arguments)
    return JobDescription(
        "loses_protection.py", arguments, spares=spares, options=options, volatile=["costs-*"]
    )


def test_one_ranks_reason_ends_the_costs_of_a_replacement_too(tmp_path):
    def check_status(run_dir):
        run = RunDirectory(run_dir)
        wait_until(lambda: status_of(run)["step"] >= 11, 60, "the status to count unprotected steps")
        assert "--no-transparent" in status_of(run)["protection"]["reason"]

    outcome = check(
        tmp_path, job_with(spares=1), [Kill(3, ranks=(0,), at="before the step"), Call(12, check_status)]
    )
    for costs in step_costs(outcome):
        assert_no_bookkeeping(costs)
    assert outcome.console.count("Training continues") == 1, outcome.describe()
    assert "no longer protected" not in outcome.console


def test_shards_that_were_never_protected_are_not_taken_for_corrupt_replicas(tmp_path):
    outcome = run_protected(tmp_path, job_with("--sharded", "--step", "0"))
    assert outcome.exit_code == 0 and "but differ" not in outcome.console, outcome.describe()
    for costs in step_costs(outcome):
        assert_no_bookkeeping(costs)


@pytest.mark.parametrize(
    "function",
    [
        "sandbox.recorder._open_for_writing",
        "undo.tracker.ChangeTracker.begin",
        "capture.RouteTracker.record",
        "tensors.state_serving.StateServing.after_update",
    ],
)
def test_bug_at_the_first_commit_point_ends_only_protection(tmp_path, function):
    arguments = ("bug", "--broken", f"keepstep.transparent.{function}", "--step", "0")
    outcome = check(
        tmp_path, JobDescription("loses_protection.py", arguments, spares=0, volatile=["costs-*"]), []
    )
    assert "could not capture the script's state (LookupError: a bug)" in outcome.console, outcome.describe()
    for costs in step_costs(outcome):
        assert_no_bookkeeping(costs)


def test_rank_that_hangs_ends_the_job(tmp_path):
    outcome = run_protected(tmp_path, job_with("--then", "hang", options=SHORT_HANG_TIMEOUT))
    assert outcome.exit_code == 1 and "worker 0 is considered failed" in outcome.console, outcome.describe()


def test_rank_that_exits_early_does_not_leave_the_others_waiting(tmp_path):
    outcome = run_protected(tmp_path, job_with("--then", "exit"))
    assert outcome.exit_code not in (0, None), outcome.describe()


def test_rank_that_ends_with_fewer_steps_does_not_count_as_hung(tmp_path):
    outcome = run_protected(tmp_path, job_with("--then", "more-steps", options=SHORT_HANG_TIMEOUT))
    assert outcome.exit_code == 0 and not outcome.incidents, outcome.describe()
