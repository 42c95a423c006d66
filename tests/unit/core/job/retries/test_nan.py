"""When all ranks repeat a step with NaN gradients, and when the job ends instead."""

from __future__ import annotations

import pytest

from keepstep.core.accounting.classify import Cause
from keepstep.core.actions import EndJob, RescueCheckpoint
from keepstep.core.events import ModeChosen, SelfCheckFailed, StepRejected, StopRequested
from keepstep.core.failure_reports import STARTUP
from keepstep.core.job.retries.exceptions import BUDGET_PERIOD_S, MAX_RETRIES
from keepstep.exit_codes import EXIT_NAN, EXIT_USAGE
from tests.unit.core.accounting.test_guarantee import only
from tests.unit.core.harness import of
from tests.unit.core.job.checkpointing import test_giving_up
from tests.unit.core.job.retries.test_exceptions import raise_in, refused
from tests.unit.core.job.scheduling.test_migration import prepare, ready
from tests.unit.core.transparent_job import (
    after_controller_restart,
    kill_rank,
    killed,
    launched,
    replace_killed,
    with_shards,
)


def reject(job, *ranks, step=5, **facts):
    generation = job.generation
    for rank in ranks or range(len(generation.ranks)):
        job.send(
            StepRejected(worker=generation.ranks[rank], generation=generation.number, step=step, **facts)
        )


def retry_successfully(job, step):
    reject(job, step=step)
    replace_killed(job)
    job.resume_all(step + 1)


def end_reason(job, exit_code=EXIT_NAN):
    [end] = of(EndJob, job.past)
    assert end.exit_code == exit_code
    return end.reason


def test_no_rank_is_killed_before_all_have_stashed():
    job = with_shards("aaa")
    reject(job, 0, 1, 1)
    assert not killed(job)
    reject(job, 2)
    assert killed(job) == [0, 1, 2]


def test_retry_takes_neither_a_spare_nor_a_restart():
    job = with_shards("ab", max_restarts=0)
    retry_successfully(job, 5)
    [incident] = job.persisted("incident_closed")
    assert job.generation.ranks == (3, 4) and job.machine.snapshot()["restarts"] == 0
    assert "did not recur" in incident["reason"] and incident["evidence"]["nan"]["recurred"] is False


@pytest.mark.parametrize(
    ("first", "second", "named"),
    [
        ({"is_loss_finite": True}, {"is_loss_finite": False}, " (only the loss of rank 1 was not finite)"),
        ({"has_nan": False}, {}, " (only in the shard of rank 1)"),
        ({"is_loss_finite": False}, {"is_loss_finite": False}, ""),
        ({}, {"is_loss_finite": False}, ""),
    ],
    ids=["one loss", "one shard", "all losses", "a pipeline's only loss"],
)
def test_rank_is_named_only_if_it_differs(first, second, named):
    job = with_shards("ab")
    reject(job, 0, **first)
    reject(job, 1, **second)
    assert job.persisted("incident")[0]["reason"] == f"step 5 has NaN gradients{named}"


@pytest.mark.parametrize("controller_restarts", [False, True])
def test_second_nan_in_a_step_ends_the_job(controller_restarts):
    job = with_shards("aa", max_restarts=5)
    reject(job)
    replace_killed(job)
    job = after_controller_restart(job) if controller_restarts else job
    reject(job)
    assert end_reason(job) == "step 5 has NaN gradients, and the NaN recurred in a retry"


def test_resent_reports_only_repeat_the_kills():
    job = with_shards("aa")
    reject(job)
    job = after_controller_restart(job)
    reject(job)
    assert killed(job) == [0, 1] and not of(EndJob, job.past)
    assert len(job.machine.state.exception_retries.times_s) == 1


def test_nan_that_a_survivor_has_served_still_gets_its_retry():
    job = with_shards("aa")
    reject(job, 0)
    kill_rank(job, 0)
    replace_killed(job)
    reject(job, 1)
    assert not killed(job)
    reject(job, 0)
    assert killed(job) == [2, 1] and not of(EndJob, job.past)


@pytest.mark.parametrize(("shards", "is_retried"), [("aa", True), ("ab", False)])
def test_last_copy_of_a_shard_is_not_killed(shards, is_retried):
    job = with_shards(shards)
    reject(job, 0)
    reject(job, 1, is_stored=False)
    assert bool(killed(job)) == is_retried
    assert is_retried or "no agent holds the tensors of rank 1" in end_reason(job)


def test_pending_migration_is_completed_before_the_retry():
    job = with_shards("aa")
    ready(job, prepare(job, 1))
    job.send(StepRejected(worker=0, generation=0, step=5))
    assert not job.machine.state.moves.pending and not killed(job)
    retry_successfully(job, 5)
    workers = job.machine.state.members.workers
    assert sorted(killed(job)) == [0, 1, 2]
    assert [workers[number].slot for number in job.generation.ranks] == [0, 2]
    assert job.persisted("incident_closed")[0]["cause"] == "nan"


def test_stop_saves_without_waiting_for_a_barrier():
    job = test_giving_up.training()
    job.send(StopRequested(signal="SIGTERM"))
    reject(job, step=test_giving_up.STEP)
    assert len(of(RescueCheckpoint, job.past)) == 2 and not killed(job)


def test_passing_nan_does_not_raise_the_guarantees_rate():
    job = with_shards("aa")
    retry_successfully(job, 5)
    assert (only(job).counted, only(job).cause) == (False, Cause.UNKNOWN)


def test_recurring_nan_counts_as_an_error_of_the_script():
    job = with_shards("aa")
    reject(job)
    replace_killed(job)
    reject(job)
    assert (only(job).counted, only(job).supported, only(job).cause) == (True, False, Cause.SOFTWARE)


def with_budget_used_up():
    job = with_shards("aa")
    for step in range(5, 5 + MAX_RETRIES):
        retry_successfully(job, step)
    return job


def test_budget_outlives_its_controller():
    job = after_controller_restart(with_budget_used_up())
    reject(job, step=20)
    assert f"cannot be repeated: there were {MAX_RETRIES} retries" in end_reason(job)


def test_exceptions_share_the_budget():
    job = with_budget_used_up()
    raise_in(job, 1, step=20)
    assert refused(job) and f"there were {MAX_RETRIES} retries" in job.log_text()


def test_budget_is_renewed():
    job = with_budget_used_up()
    job.now_s += BUDGET_PERIOD_S
    retry_successfully(job, 20)
    assert not of(EndJob, job.past)


@pytest.mark.parametrize(
    ("config", "event"),
    [
        ({"expects_init": True, "transparent": False}, None),
        ({"transparent": False, "not_transparent_because": "it is no Python script"}, None),
        ({}, ModeChosen(worker=0, mode="model-aware")),
        ({}, SelfCheckFailed(worker=0, check=STARTUP, reason="the backend is mpi")),
    ],
)
def test_job_without_transparent_mode_does_not_start(config, event):
    job = launched(retries_nan=True, **config)
    if event is not None:
        job.send(event)
    assert "--on-nan retry needs transparent mode" in end_reason(job, EXIT_USAGE)
