"""The census, drills, and the label of recoveries in transparent mode."""

from __future__ import annotations

from keepstep.core.accounting.classify import FailureRecord, classify
from keepstep.core.actions import StartDrill
from keepstep.core.events import CensusTaken, DrillFinished, RecoveryInexact
from tests.unit.core.harness import Job, of
from tests.unit.core.transparent_job import (
    after_controller_restart,
    finish_drill,
    kill_rank,
    pass_census,
    training,
    wait_for_ranks,
)


def verified() -> Job:
    job = training()
    pass_census(job)
    finish_drill(job, "passed")
    return job


def closed_incident(job: Job) -> dict:
    job.resume_all(6)
    return job.persisted("incident_closed")[-1]


def is_resolved(incident: dict) -> bool:
    return classify(FailureRecord(number=1, time_s=0, entries=[], incident=incident, closed=True)).resolved


def test_a_recovery_is_bit_exact_after_a_census_and_a_drill() -> None:
    job = verified()
    kill_rank(job, 1)
    incident = closed_incident(job)
    assert incident["bit_exact"] and "unverified" not in incident


def test_a_recovery_that_begins_before_the_checks_pass_is_unverified_but_resolved() -> None:
    job = training()
    kill_rank(job, 1)
    job = after_controller_restart(job)
    pass_census(job)
    incident = closed_incident(job)
    assert not incident["bit_exact"] and "no census" in incident["unverified"] and is_resolved(incident)


def test_an_inexact_recovery_is_not_called_unverified() -> None:
    job = training()
    kill_rank(job, 1)
    job.send(RecoveryInexact(worker=0, generation=1, reason="the weights differ"))
    incident = closed_incident(job)
    assert not incident["bit_exact"] and "unverified" not in incident and not is_resolved(incident)


def test_a_census_that_fails_during_a_recovery_withdraws_its_label() -> None:
    job = verified()
    kill_rank(job, 1)
    job.send(CensusTaken(worker=0, ok=False, detail="library.counter changed"))
    assert "library.counter changed" in closed_incident(job)["unverified"]
    job.send(CensusTaken(worker=0, ok=True))
    assert job.machine.snapshot()["verification"]["verified"]


def test_a_failed_drill_is_final_and_shown_with_its_detail() -> None:
    job = verified()
    job.advance_time(3601)
    finish_drill(job, "failed", "loss differs")
    for one in (job, after_controller_restart(job)):
        pass_census(one)
        assert not of(StartDrill, one.advance_time(86_400))
        status = one.machine.snapshot()
        assert status["protection"]["on"] and "loss differs" in status["verification"]["reason"]


def test_verification_outlives_the_controller() -> None:
    old = verified()
    job = after_controller_restart(old)
    assert job.machine.snapshot()["verification"] == old.machine.snapshot()["verification"]
    job.send(DrillFinished(worker=2, drill=2, rank=1, outcome="failed", detail="loss differs"))
    assert not job.machine.snapshot()["verification"]["verified"]


def test_drills_wait_for_every_census_and_then_take_the_ranks_in_turn() -> None:
    job = training(drill_interval_s=100.0)
    job.send(CensusTaken(worker=0, ok=True, drill_address="here:0"))
    assert not of(StartDrill, job.advance_time(1000))
    pass_census(job)
    for _ in range(2):
        finish_drill(job, "passed")
        assert not of(StartDrill, job.advance_time(99))
        job.advance_time(2)
    drills = [(one.worker, one.address) for one in of(StartDrill, job.past)]
    assert drills == [(2, "here:0"), (2, "here:1"), (2, "here:0")]


def test_a_drill_without_a_result_is_repeated_after_a_growing_pause() -> None:
    job = training()
    pass_census(job)
    finish_drill(job, "skipped", "the rank was evaluating")
    assert "the rank was evaluating" in job.machine.snapshot()["verification"]["reason"]
    assert len(of(StartDrill, job.advance_time(6))) == 1
    job.die(2)
    job.advance_time(1)
    wait_for_ranks(job)
    assert not of(StartDrill, job.advance_time(8))
    assert [one.worker for one in of(StartDrill, job.advance_time(2))] == [3]
    assert len(of(StartDrill, job.advance_time(3700))) == 1  # that one never answered


def test_no_drill_runs_if_they_are_turned_off() -> None:
    job = training(drill_interval_s=0.0)
    pass_census(job)
    job.advance_time(86_400)
    assert not of(StartDrill, job.past)
    assert "--drill-interval 0" in job.machine.snapshot()["verification"]["reason"]
