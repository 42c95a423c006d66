"""`JobMachine`: suspicions, failure reports, recovery plans and incident costs."""

from __future__ import annotations

import json

import pytest

from keepstep.core.actions import (
    EndJob,
    KillWorker,
)
from keepstep.core.events import (
    FingerprintTaken,
    Progressed,
    Resumed,
    StateReceived,
    WorkerExited,
    WorkerIdle,
    WorkerSuspected,
)
from keepstep.core.state.incident import Incident
from keepstep.exit_codes import EXIT_RECOVERY_FAILED
from tests.unit.core.cluster import cluster
from tests.unit.core.harness import of, report_failure, report_plan, started, training

# ---- suspicions and failure reports --------------------------------------------------------------


def test_a_stopped_rank_is_fenced_and_killed_with_its_evidence_kept() -> None:
    job = cluster({"a": 4}, world_size=3, shards="xxx")
    job.send(WorkerSuspected(worker=2, reason="stopped for 0.6 s", evidence={"state": "T"}))
    [kill] = of(KillWorker, job.advance_time(7.0))
    assert kill.worker == 2 and kill.grace_s == 0
    job.advance_time(0.02)
    assert job.generation.ranks == (0, 1, 3)
    job.die(2)
    job.resume_all(step=6)
    [closed] = job.persisted("incident_closed")
    assert closed["cause"] == "suspicion" and closed["evidence"]["2"] == {"state": "T"}


def test_failure_report_without_a_death_reconnects_the_same_workers() -> None:
    job = training()
    report_failure(job, 1)
    assert job.advance_time(0.1) == []
    job.advance_time(0.1)
    assert (job.generation.number, job.generation.ranks) == (1, (0, 1, 2))
    job.resume_all(step=6)
    assert job.persisted("incident_closed")[0]["resolution"] == "same_map"


def test_death_within_the_grace_period_explains_a_failure_report() -> None:
    job = training()
    report_failure(job, 0)
    seen_s = job.now_s
    job.advance_time(0.1)
    job.die(1)
    job.advance_time(0.5)
    assert (job.generation.number, job.generation.ranks) == (1, (0, 3, 2))
    assert job.persisted("incident")[0]["first_evidence_s"] == seen_s


def test_failure_report_of_an_older_generation_is_ignored() -> None:
    job = training()
    job.die(1)
    job.advance_time(0.02)
    report_failure(job, 0, generation=0)
    job.advance_time(1)
    assert job.generation.number == 1


def test_repeated_failed_generations_end_the_job() -> None:
    job = training(same_map_limit=2, max_restarts=0)
    for _ in range(3):
        report_failure(job, 1)
        job.advance_time(0.2)
    assert "2 consecutive generations failed to resume training" in of(EndJob, job.past)[0].reason
    assert of(EndJob, job.past)[0].exit_code == EXIT_RECOVERY_FAILED


def test_failure_report_in_setup_restarts_all_ranks() -> None:
    job = started()
    report_failure(job, 1)
    assert len(of(KillWorker, job.advance_time(0.2))) == 4


def test_a_late_report_of_an_old_generation_does_not_close_the_incident() -> None:
    job = training()
    job.die(1)
    job.advance_time(0.02)
    for worker in (0, 1, 2):
        job.send(Resumed(worker=worker, generation=0, step=6))
    assert job.persisted("incident_closed") == []


def test_overdue_failure_report_does_not_busy_loop_while_deaths_are_collected() -> None:
    job = training(gather_s=5.0)
    report_failure(job, 0)
    job.die(1)
    job.now_s += 1.0
    due_s = job.machine.next_deadline_s(job.now_s)
    assert due_s is not None and due_s > job.now_s


def test_waiting_without_spares_does_not_busy_loop() -> None:
    job = training(spares=0, max_restarts=0)
    report_failure(job, 0)
    job.send(WorkerExited(worker=1, status=-9))
    report_failure(job, 2)
    job.advance_time(500)


# ---- recovery plans and costs --------------------------------------------------------------------


def test_incident_records_its_phases_and_costs() -> None:
    job = training()
    job.die(1, step=7, published=6, first_evidence_s=job.now_s - 0.004)
    job.advance_time(0.02)
    report_plan(job, 0, 7), report_plan(job, 2, 7), report_plan(job, 3, 7, course="receive")
    job.send(StateReceived(worker=3, generation=1, transfer_s=0.05, bytes=1000, sources=(0, 2)), 0.1)
    job.resume_all(step=8)
    [closed] = job.persisted("incident_closed")
    assert (closed["resolution"], closed["steps_lost"], closed["steps_recomputed"]) == ("rebuilt", 0, 1)
    assert closed["bit_exact"] and closed["replacements"] == {"1": 3}
    phases = closed["phases_s"]
    assert phases["connect"] == 0.02 and phases["transfer"] == 0.05 and phases["detect"] >= 0.004
    assert sum(phases.values()) == pytest.approx(closed["total_s"])
    json.dumps(closed)


def test_phase_durations_are_clipped_to_the_total() -> None:
    """Each phase may have a different slowest member, and a migration copies before the switch."""
    incident = Incident(number=1, cause="migration", reason="", opened_s=10.0, first_evidence_s=10.0)
    incident.announced_s, incident.connect_s, incident.vote_s, incident.transfer_s = 10.25, 0.5, 0.125, 9.0
    incident.close(11.0)
    phases = incident.phases_s()
    assert sum(phases.values()) == incident.total_s() == 1.0
    assert (phases["connect"], phases["vote"], phases["transfer"], phases["resume"]) == (
        0.5,
        0.125,
        0.125,
        0.0,
    )


def test_recovery_plan_without_a_live_copy_restarts_the_script() -> None:
    job = training()
    job.die(1)
    job.advance_time(0.02)
    report_plan(job, 0, None, course="rollback")
    assert {k.worker for k in of(KillWorker, job.last)} == {0, 2, 3}
    for worker in (0, 2, 3):
        job.die(worker)
    for worker in range(4, 8):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    assert job.generation.fresh
    job.resume_all(step=1)
    [closed] = job.persisted("incident_closed")
    assert (closed["resolution"], closed["steps_lost"], closed["bit_exact"]) == ("rollback", 5, False)
    assert "no live copy is left" in job.log_text()


def test_losing_all_ranks_restarts_the_script_without_a_vote() -> None:
    job = training()
    for worker in (0, 1, 2):
        job.die(worker)
    job.advance_time(0.02)
    assert {k.worker for k in of(KillWorker, job.past)} == {3}, "a spare has no state"
    job.die(3)
    for worker in range(4, 8):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    assert job.generation.fresh
    job.resume_all(step=1)
    [closed] = job.persisted("incident_closed")
    assert (closed["resolution"], closed["steps_lost"]) == ("rollback", 5)
    assert "no live copy is left" in job.log_text()


def test_target_below_the_published_step_is_logged() -> None:
    job = training()
    job.die(1)
    job.advance_time(0.02)
    report_plan(job, 0, 4)
    assert "rolls back from step 5 to 4: 1 committed steps are lost" in job.log_text()


def test_late_recovery_plan_does_not_roll_back_published_steps() -> None:
    job = training()
    job.die(1)
    job.advance_time(0.02)
    report_plan(job, 0, 5)
    job.send(Progressed(worker=0, generation=1, step=7, published=7))
    report_plan(job, 2, 5)  # the same plan, from a slow node
    assert job.machine.state.progress.published == 7 and "are lost" not in job.log_text()


def test_differing_replicas_are_reported() -> None:
    job = training()
    for worker, digest in ((0, "aa"), (1, "aa"), (2, "bb")):
        job.send(FingerprintTaken(worker=worker, rank=worker, step=4, shard="s", digest=digest))
    assert "silent corruption, or state that is not replicated" in job.log_text()
    assert [n["ranks"] for n in job.persisted("note") if n["about"] == "fingerprint"] == [[0, 2]]
