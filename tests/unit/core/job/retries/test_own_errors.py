"""A recovery that fails twice with the same error of Keepstep's goes on to the rollback."""

from __future__ import annotations

import pytest

from keepstep.core.actions import EndJob, KillWorker
from keepstep.core.events import FailureReported
from keepstep.core.failure_reports import RESTORE_CRASHED
from tests.unit.core import harness, transparent_job
from tests.unit.core.harness import Job, of, report_failure
from tests.unit.core.job.scheduling.test_migration import cluster, prepare, ready, vote

ERROR = f"ProtectionError: {RESTORE_CRASHED}: RuntimeError: the sizes differ"

in_both_modes = pytest.mark.parametrize(
    "training", [harness.training, transparent_job.training], ids=["model-aware", "transparent"]
)


def recovering(job: Job) -> Job:
    job.die(job.generation.ranks[1])
    job.advance_time(0.1)
    assert job.generation.number == 1
    return job


def fail_restore(job: Job, reason: str = ERROR, rank: int = 1) -> None:
    job.send(
        FailureReported(worker=job.generation.ranks[rank], generation=job.generation.number, reason=reason)
    )
    job.advance_time(0.5)


@in_both_modes
def test_second_occurrence_rolls_back(training) -> None:
    job = recovering(training(max_restarts=3))
    fail_restore(job)
    assert job.generation.number == 2 and not of(KillWorker, job.past)
    fail_restore(job)
    assert job.generation.number == 2
    assert {kill.worker for kill in of(KillWorker, job.past)} >= set(job.generation.ranks)
    assert job.machine.state.lifecycle.restarting


@in_both_modes
def test_job_that_cannot_roll_back_ends_with_the_error(training) -> None:
    job = recovering(training(max_restarts=0))
    for _ in range(2):
        fail_restore(job)
    [end] = of(EndJob, job.past)
    assert "RuntimeError: the sizes differ" in end.reason


@in_both_modes
def test_earlier_report_of_a_peer_does_not_hide_the_error(training) -> None:
    job = recovering(training(max_restarts=0))
    for _ in range(2):
        report_failure(job, job.generation.ranks[0])
        fail_restore(job)
    assert of(EndJob, job.past)


@in_both_modes
@pytest.mark.parametrize(
    "reasons",
    [["connection closed"] * 3, [ERROR, f"{ERROR} again", "connection closed"]],
    ids=["network", "different"],
)
def test_other_failures_reconnect(training, reasons: list[str]) -> None:
    job = recovering(training(max_restarts=0))
    for reason in reasons:
        fail_restore(job, reason)
    assert job.generation.number == 4 and not of(KillWorker, job.past)


@in_both_modes
def test_error_of_an_earlier_incident_does_not_count(training) -> None:
    job = recovering(training(max_restarts=0))
    fail_restore(job)
    job.resume_all(8)
    fail_restore(job)
    assert job.generation.number == 3 and not of(KillWorker, job.past)


def test_migration_whose_target_fails_twice_keeps_the_state_of_its_source() -> None:
    job = cluster({"a": 1, "b": 2, "c": 2}, world_size=3, shards="xyz")
    source = job.generation.ranks[0]
    ready(job, prepare(job, 0))
    target, survivor, _ = job.generation.ranks
    vote(job, survivor)
    for _ in range(2):
        fail_restore(job, rank=0)
    assert [kill.worker for kill in of(KillWorker, job.past)] == [target]
    assert source in job.generation.members and target not in job.generation.members
    assert not job.generation.fresh
