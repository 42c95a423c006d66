"""Observe mode only records decisions, and a failed self-check disables protection but not training."""

from __future__ import annotations

import pytest

from keepstep.core.actions import Announce, EndJob, KillWorker, Persist, StartWorker
from keepstep.core.events import (
    FailureReported,
    FingerprintTaken,
    ScriptFailed,
    SelfCheckFailed,
    SelfCheckPassed,
    WorkerSuspected,
)
from keepstep.core.job.machine import JobMachine
from keepstep.exit_codes import EXIT_PEER_LOST
from tests.unit.core.harness import Job, of, started, training

FULL = "its record cannot be kept: [Errno 28] No space left on device"


def closed(job: Job) -> list[dict]:
    return job.persisted("incident_closed")


def disruptive_actions(job: Job) -> list[object]:
    """Return the actions that observe mode must never take once the job has started."""
    begun = job.past.index(of(Announce, job.past)[0])
    return [a for a in job.past[begun + 1 :] if isinstance(a, (Announce, KillWorker, StartWorker))]


def send_fingerprints(job: Job, *shards: str, digest: str = "d") -> None:
    for rank, shard in enumerate(shards):
        job.send(FingerprintTaken(worker=rank, rank=rank, step=2, shard=shard, digest=digest))


# ---- observe ------------------------------------------------------------------------------------


def test_observed_death_is_recorded_and_ends_the_job() -> None:
    job = training(observe=True)
    send_fingerprints(job, "a", "a", "a")
    job.die(1)
    job.advance_time(0.02)
    [incident] = closed(job)
    assert (incident["cause"], incident["resolution"]) == ("death", "observed")
    would = incident["would"]
    assert would["generation"] == 1 and would["replacements"] == {"1": 3} and would["course"] == "rebuilt"
    assert would["steps_lost"] == 0 and would["steps_recomputed"] == 1
    assert "would start generation 1 and promote worker 3 to rank 1" in would["text"]
    assert of(EndJob, job.past)[0].exit_code == 137 and disruptive_actions(job) == []


def test_observed_death_without_a_spare_lists_the_vacant_rank() -> None:
    job = training(observe=True, spares=0)
    job.die(2, status=3)
    job.advance_time(0.02)
    [incident] = closed(job)
    assert incident["would"]["without_worker"] == [2] and "no spare" in incident["would"]["text"]
    assert of(EndJob, job.past)[0].exit_code == 3


def test_observed_loss_of_the_last_copy_reports_the_lost_steps() -> None:
    job = training(observe=True, redundancy="off", published=40)
    send_fingerprints(job, "a", "a", "b")
    job.die(2)
    job.advance_time(0.02)
    would = closed(job)[0]["would"]
    assert would["course"] == "rollback" and would["steps_lost"] == 40
    assert "rank 2 has no live replica" in would["text"]


def test_observed_death_in_setup_reports_a_restart() -> None:
    job = started(observe=True)
    job.die(0)
    job.advance_time(0.02)
    assert closed(job)[0]["would"]["course"] == "restarted_in_setup"
    assert of(EndJob, job.past)[0].exit_code == 137 and disruptive_actions(job) == []


def test_observed_suspect_is_recorded_once_and_not_killed() -> None:
    job = training(observe=True)
    for _ in range(5):
        job.send(WorkerSuspected(worker=2, reason="stopped for 1 s"))
    [incident] = closed(job)
    assert (
        incident["resolution"] == "observed" and "would fence and kill worker 2" in incident["would"]["text"]
    )
    assert disruptive_actions(job) == [] and job.machine.snapshot()["state"] == "running"


def test_survivors_that_exit_after_failed_collectives_are_not_victims() -> None:
    job = training(observe=True)
    job.die(0, status=EXIT_PEER_LOST)
    job.die(1)
    job.die(2, status=EXIT_PEER_LOST)
    job.advance_time(1.0)
    [incident] = closed(job)
    assert [victim["worker"] for victim in incident["victims"]] == [1]
    assert of(EndJob, job.past)[0].exit_code == 137


def test_failed_collectives_without_a_death_end_an_observed_job_with_code_1() -> None:
    job = training(observe=True)
    job.send(FailureReported(worker=0, generation=0, reason="timed out"))
    job.die(0, status=EXIT_PEER_LOST)
    job.advance_time(1.0)
    [incident] = closed(job)
    assert incident["cause"] == "complaint" and incident["would"]["course"] == "same_map"
    assert of(EndJob, job.past)[0].exit_code == 1


def test_observed_hardware_error_ends_the_job_with_the_workers_code() -> None:
    job = training(observe=True)
    job.send(ScriptFailed(worker=1, summary="RuntimeError: CUDA error", traceback="", hardware=True))
    [incident] = closed(job)
    assert incident["cause"] == "hardware" and incident["would"]["replacements"] == {"1": 3}
    job.die(1, status=79)
    assert of(EndJob, job.past)[0].exit_code == 79


# ---- self-checks --------------------------------------------------------------------------------


def test_failed_record_check_unprotects_only_that_rank() -> None:
    job = training()
    job.send(SelfCheckFailed(worker=1, check="record", reason=FULL))
    protection_status = job.machine.snapshot()["protection"]
    assert protection_status == {
        "on": False,
        "starting": False,
        "reason": f"rank 1: {FULL}",
        "ranks": [1],
        "on_failure": None,
    }
    assert job.log_text().count("protection off: rank 1: worker 1") == 1
    job.die(2)
    job.advance_time(0.02)
    assert job.generation.ranks == (0, 1, 3), "rank 2 is protected"
    job.resume_all(6)
    job.die(1)
    job.advance_time(0.02)
    [end] = of(EndJob, job.past)
    assert end.exit_code == 137 and "protection is off" in end.reason and "No space left" in end.reason
    assert closed(job)[-1]["resolution"] == "unprotected"


def test_reason_counts_the_other_unprotected_ranks() -> None:
    job = training()
    for worker in (0, 1):
        job.send(SelfCheckFailed(worker=worker, check="record", reason="it is too large. Delete it."))
    reason = job.machine.snapshot()["protection"]["reason"]
    assert reason == "rank 0: it is too large. Delete it (and 1 more rank)"


def test_protection_resumes_when_the_check_passes() -> None:
    job = training()
    job.send(SelfCheckFailed(worker=1, check="record", reason=FULL))
    job.send(SelfCheckFailed(worker=1, check="record", reason=FULL))
    job.send(SelfCheckPassed(worker=1, check="record"))
    job.send(SelfCheckPassed(worker=1, check="record"))
    assert job.machine.snapshot()["protection"]["on"]
    assert job.log_text().count("protection off") == 1 and job.log_text().count("protection is on again") == 1
    job.die(1)
    job.advance_time(0.02)
    assert job.generation.ranks == (0, 3, 2)


def test_differing_replicas_disable_protection_but_training_continues() -> None:
    job = training()
    send_fingerprints(job, "a", "a")
    job.send(FingerprintTaken(worker=2, rank=2, step=2, shard="a", digest="other"))
    protection_status = job.machine.snapshot()["protection"]
    assert (
        not protection_status["on"]
        and "differ" in protection_status["reason"]
        and protection_status["ranks"] == []
    )
    assert of(EndJob, job.past) == [] and job.machine.snapshot()["state"] == "running"
    job.die(0)
    job.advance_time(0.02)
    assert job.generation.number == 0 and of(EndJob, job.past)[0].exit_code == 137


@pytest.mark.parametrize("cause", ["record", "replicas"])
def test_restarted_controller_restores_the_protection_status(cause: str) -> None:
    job = training()
    if cause == "record":
        job.send(SelfCheckFailed(worker=1, check="record", reason=FULL))
    else:
        send_fingerprints(job, "a", "a")
        job.send(FingerprintTaken(worker=2, rank=2, step=2, shard="a", digest="other"))
    entries = [action for action in job.past if isinstance(action, Persist)]
    again = JobMachine.resume(job.machine.config, entries)
    assert again.snapshot()["protection"] == job.machine.snapshot()["protection"]


def test_failed_check_of_a_non_member_is_ignored() -> None:
    job = training()
    job.send(SelfCheckFailed(worker=3, check="record", reason=FULL))
    assert job.machine.snapshot()["protection"]["on"], "a spare's check does not affect protection"
