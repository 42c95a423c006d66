"""Which exceptions a replacement retries, and how a job ends when one recurs."""

from __future__ import annotations

import pytest

from keepstep.core.actions import EndJob, RefuseRetry
from keepstep.core.events import ExceptionRaised, SelfCheckFailed
from keepstep.core.job.retries.exceptions import BUDGET_PERIOD_S, GATHER_S, MAX_RETRIES
from keepstep.exit_codes import EXIT_PEER_LOST
from tests.unit.core.harness import of
from tests.unit.core.transparent_job import kill_rank, killed, replace_killed, with_shards


def raise_in(job, *ranks, step=5, summary="OSError: first", exit_code=7, wait_s=GATHER_S + 0.1):
    for rank in ranks:
        worker = job.generation.ranks[rank]
        job.send(
            ExceptionRaised(worker=worker, summary=summary, traceback="", exit_code=exit_code, step=step), 1.0
        )
    job.advance_time(wait_s)


def refused(job):
    return [action.worker for action in of(RefuseRetry, job.past)]


def test_ranks_beyond_the_spares_restart_in_place_for_free():
    job = with_shards("aaa")
    raise_in(job, 0, 1)
    replace_killed(job)
    assert job.generation.ranks == (3, 4, 2) and job.machine.state.members.workers[4].slot == 1
    assert job.machine.snapshot()["restarts"] == 0


@pytest.mark.parametrize(
    ("shards", "config", "ranks"),
    [("aaaaaa", {}, range(6)), ("aabb", {}, [0, 1]), ("aa", {"spares": 0, "max_restarts": 0}, [1])],
    ids=["every rank", "last copies", "no restart allowed"],
)
def test_retry_is_refused(shards, config, ranks):
    job = with_shards(shards, **config)
    raise_in(job, *ranks)
    assert refused(job) == list(ranks) and not job.persisted("incident")


def test_unprotected_rank_is_not_retried():
    job = with_shards("aa")
    job.send(SelfCheckFailed(worker=1, check="record", reason="too large"))
    raise_in(job, 1)
    assert refused(job) == [1]


@pytest.mark.parametrize("second_rank", [1, 0], ids=["the replacement", "the last other rank"])
def test_job_ends_with_the_first_error(second_rank):
    job = with_shards("aa")
    raise_in(job, 1)
    replace_killed(job)
    raise_in(job, second_rank, summary="KeyError: second", exit_code=1)
    job.die(*refused(job), status=EXIT_PEER_LOST)
    [end] = of(EndJob, job.past)
    assert end.exit_code == 7 and end.reason.endswith("OSError: first")
    assert job.persisted("incident_closed")[0]["evidence"]["script_error"]


@pytest.mark.parametrize(
    ("rank", "summary", "is_noted"),
    [(1, "OSError: again", False), (1, "KeyError: exists", True), (0, "KeyError: exists", False)],
    ids=["the same type", "another type", "a rank that ran it once"],
)
def test_only_a_new_error_of_a_retry_is_traced_to_the_first_run(rank, summary, is_noted):
    job = with_shards("aa")
    raise_in(job, 1)
    replace_killed(job)
    raise_in(job, rank, summary=summary)
    assert "the retry has failed" in job.log_text()
    assert ("ran twice" in job.log_text()) == is_noted


def test_exception_of_only_restored_workers_does_not_excuse_a_real_failure():
    job = with_shards("aa")
    kill_rank(job, 1)
    for _ in range(2):
        replace_killed(job)
        raise_in(job, 1, wait_s=11.0)
    assert "script_error" not in job.persisted("incident_closed")[0]["evidence"]


@pytest.mark.parametrize("max_restarts", [0, 3])
def test_exception_in_repeated_code_is_a_failed_recovery(max_restarts):
    job = with_shards("aa", spares=2, max_restarts=max_restarts)
    kill_rank(job, 1)
    for _ in range(2):
        replace_killed(job)
        raise_in(job, 1, wait_s=11.0)
    assert "raised an exception while it repeated step 5" in job.log_text()
    assert job.log_text().count("OSError: first: this code ran twice") == 1
    assert "the script failed" not in job.log_text() and not refused(job)
    assert ("restarting all ranks" in job.log_text()) == bool(max_restarts)


def test_failed_retry_leaves_max_restarts_intact():
    job = with_shards("aa", spares=0, max_restarts=1)
    raise_in(job, 1)
    replace_killed(job)
    raise_in(job, 1)
    job.die(*refused(job), status=7)
    assert "restarting all ranks" in job.log_text() and not of(EndJob, job.past)


@pytest.mark.parametrize(("pause_s", "is_refused"), [(0.0, True), (BUDGET_PERIOD_S, False)])
def test_retries_have_a_budget(pause_s, is_refused):
    job = with_shards("aa", spares=0)
    for step in range(5, 5 + MAX_RETRIES):
        raise_in(job, 1, step=step)
        replace_killed(job)
        job.resume_all(step + 1)
    job.advance_time(pause_s)
    raise_in(job, 1, step=99)
    assert bool(refused(job)) == is_refused == ("is not retried: there were" in job.log_text())


def test_waiting_worker_joins_no_later_generation():
    job = with_shards("aaa", spares=2)
    raise_in(job, 1, wait_s=0.0)
    kill_rank(job, 2)
    assert killed(job) == [1] and job.generation.ranks == (0, 3, 4) and job.generation.number == 1
