"""What workers are told about protection, and what the controller does once a script has turned it off."""

from __future__ import annotations

import pytest

from keepstep.core.actions import EndJob, SetProtected
from keepstep.core.events import FailureReported, FingerprintTaken, SelfCheckFailed, SelfCheckPassed
from keepstep.core.failure_reports import SCRIPT
from tests.unit.core.harness import Job, of, training


def statuses(job: Job) -> list[bool]:
    return [action.protected for action in of(SetProtected, job.past)]


def test_status_is_sent_when_it_changes() -> None:
    job = training()
    for worker in (0, 1):
        job.send(SelfCheckFailed(worker=worker, check="record", reason="no memory"))
    job.send(SelfCheckPassed(worker=0, check="record"))
    assert statuses(job) == [False]
    job.send(SelfCheckPassed(worker=1, check="record"))
    assert statuses(job) == [False, True]


@pytest.mark.parametrize(("shards", "expected"), [("aaa", []), ("aab", [False])])
def test_a_shard_without_a_replica_is_unprotected(shards: str, expected: list[bool]) -> None:
    job = training(redundancy="off")
    for rank, shard in enumerate(shards):
        job.send(FingerprintTaken(worker=rank, rank=rank, step=2, shard=shard, digest="d"))
    assert statuses(job) == expected


def test_a_job_without_spares_or_restarts_is_unprotected() -> None:
    assert statuses(training(spares=0, max_restarts=0)) == [False]


@pytest.mark.parametrize("failure", ["another rank dies", "a collective fails"])
def test_no_recovery_starts_after_the_script_turned_protection_off(failure: str) -> None:
    job = training(published=40)
    job.send(SelfCheckFailed(worker=0, check=SCRIPT, reason="barrier outside a step"))
    if failure == "another rank dies":
        job.die(1)
    else:
        job.send(FailureReported(worker=1, generation=0, reason="reset", step=40, published=40))
    job.advance_time(30)
    [incident] = job.persisted("incident_closed")
    assert incident["resolution"] == "unprotected" and incident["steps_lost"] >= 40
    assert of(EndJob, job.past)[0].exit_code and len(job.persisted("generation")) == 1


def test_status_names_the_ranks_without_a_copy() -> None:
    job = training(redundancy="off")
    for rank, shard in enumerate("aab"):
        job.send(FingerprintTaken(worker=rank, rank=rank, step=2, shard=shard, digest="d"))
    status = job.machine.snapshot()["protection"]
    assert (status["on"], status["ranks"]) == (False, [2])
    assert "no replica" in status["reason"]
