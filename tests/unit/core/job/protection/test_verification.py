"""The census, drills, and the label of recoveries in transparent mode."""

from __future__ import annotations

import pytest

from keepstep.core.accounting.classify import FailureRecord, classify
from keepstep.core.actions import Log, StartDrill
from keepstep.core.events import AgentJoined, CensusTaken, DrillFinished, DrillStallCharged, RecoveryInexact
from keepstep.exit_codes import EXIT_UNPROTECTED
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


def report_traits(job: Job, traits: list[tuple[str, ...]]) -> None:
    for worker, own in zip(job.generation.ranks, traits, strict=True):
        job.send(CensusTaken(worker=worker, ok=True, drill_address=f"here:{worker}", traits=own))


def drilled_ranks(job: Job) -> list[int]:
    return [drill.rank for drill in of(StartDrill, job.past)]


def verification(job: Job) -> dict:
    return job.machine.snapshot()["verification"]


def protection(job: Job) -> dict:
    return job.machine.snapshot()["protection"]


def test_a_job_is_verified_once_each_kind_of_rank_has_passed_a_drill() -> None:
    job = training(world_size=40)
    report_traits(job, [("first" if rank == 0 else "other", f"stage {rank // 20}") for rank in range(40)])
    for _ in range(2):
        finish_drill(job, "passed")
        assert not verification(job)["verified"] and verification(job)["drill"] == "pending"
    assert "no drill has passed yet for rank 20" in verification(job)["reason"]
    assert drilled_ranks(job) == [0, 1, 20]

    job = after_controller_restart(job)
    wait_for_ranks(job)
    assert drilled_ranks(job) == [20]
    finish_drill(job, "passed")
    assert verification(job)["verified"] and not of(StartDrill, job.advance_time(3000))


def test_ranks_that_all_differ_are_drilled_by_broader_kinds_with_a_warning() -> None:
    job = training(world_size=40)
    report_traits(job, [("first" if rank == 0 else "other", f"shapes {rank}") for rank in range(40)])
    assert verification(job)["drill_pending_ranks"] == [0, 1]
    assert any("40 different state layouts" in line.text for line in of(Log, job.past))


def test_a_rank_that_cannot_be_restored_turns_protection_off_until_a_drill_restores_it() -> None:
    job = training()
    report_traits(job, [("first",), ("other",)])
    finish_drill(job, "passed")
    finish_drill(job, "unrestorable", "the mirror holds other values")
    job = after_controller_restart(job)
    assert not protection(job)["on"] and "rank 1: the mirror holds other values" in protection(job)["reason"]
    assert (verification(job)["drill"], verification(job)["drill_result"]) == ("failed", "cannot_restore")

    wait_for_ranks(job)
    finish_drill(job, "skipped", "no memory")
    job.advance_time(10)
    assert not protection(job)["on"] and drilled_ranks(job) == [1, 1]
    finish_drill(job, "passed")
    assert protection(job)["on"] and verification(job)["verified"]


def test_a_recovery_is_tried_although_a_drill_could_not_restore_the_rank() -> None:
    job = training()
    pass_census(job)
    finish_drill(job, "unrestorable", "the mirror holds other values")
    kill_rank(job, 0)
    incident = closed_incident(job)
    assert is_resolved(incident) and not incident["bit_exact"] and "cannot restore" in incident["unverified"]


def test_required_protection_ends_a_job_whose_rank_cannot_be_restored() -> None:
    job = training(require_protection=True)
    pass_census(job)
    finish_drill(job, "unrestorable", "the mirror holds other values")
    ending = job.machine.state.lifecycle.over
    assert ending.exit_code == EXIT_UNPROTECTED and "the mirror holds other values" in ending.reason


def test_drills_that_crash_as_often_as_a_recovery_would_try_turn_protection_off() -> None:
    job = training()
    pass_census(job)
    for outcome in ("crashed", "skipped", "crashed", "skipped", "skipped", "crashed"):
        assert protection(job)["on"]
        finish_drill(job, outcome, "its process died")
        job.advance_time(200)
    assert "3 attempts have failed. In the last one, its process died" in protection(job)["reason"]


def drilled(*outcomes: str) -> tuple[Job, list[Log]]:
    """Return a job with a kind of rank for each outcome of a drill, and the lines that a console shows for them."""
    job = training(require_protection=True, world_size=len(outcomes))
    report_traits(job, [(f"kind {rank}",) for rank in range(len(outcomes))])
    earlier = len(of(Log, job.past))
    for outcome in outcomes:
        finish_drill(job, outcome, f"the detail of {outcome}")
    return job, [line for line in of(Log, job.past)[earlier:] if line.level != "debug" and line.brief != ""]


def test_steps_that_kernels_cannot_explain_get_one_warning() -> None:
    job, [line] = drilled("unrepeatable", "unrepeatable", "floats_differ")
    assert line.level == "warning" and protection(job)["on"]
    assert "do not repeat" in line.text and "`keepstep rehearse`" in line.text
    assert verification(job)["drill_result"] == "steps_differ" and not verification(job)["verified"]


def test_job_with_ordinary_kernels_gets_one_calm_line_and_stays_unverified() -> None:
    old, [line] = drilled("floats_differ", "floats_differ", "restored", "passed")
    assert line.level == "info" and len(line.brief) < 200
    assert "unverified" in line.brief and "use_deterministic_algorithms" in line.brief
    assert "the detail of floats_differ" in line.text
    for job in (after_controller_restart(old), old):
        found = verification(job)
        assert (found["verified"], found["drill_result"]) == (False, "steps_differ")
        assert "algorithms are off" in found["reason"] and "the detail of floats_differ" in found["reason"]


def test_recovery_of_a_job_with_ordinary_kernels_repeats_no_details_of_its_drill() -> None:
    job, _ = drilled("floats_differ", "floats_differ")
    kill_rank(job, 1)
    incident = closed_incident(job)
    assert not incident["bit_exact"] and incident["unverified"].endswith("algorithms are off")


@pytest.mark.parametrize(("outcome", "level"), [("unrepeatable", "warning"), ("failed", "error")])
def test_evidence_of_missing_state_is_reported_after_the_calm_line(outcome: str, level: str) -> None:
    job, lines = drilled("floats_differ", outcome)
    assert [line.level for line in lines] == ["info", level]
    assert f"the detail of {outcome}" in verification(after_controller_restart(job))["reason"]


@pytest.mark.parametrize("outcome", ["floats_differ", "unrepeatable"])
def test_steps_that_differ_end_the_periodic_drills(outcome: str) -> None:
    old, _ = drilled(outcome, "passed")
    for job in (after_controller_restart(old), old):
        assert not of(StartDrill, job.advance_time(3601) + job.advance_time(86_400))


@pytest.mark.parametrize("outcome", ["restored", "warmed_up"])
def test_a_drill_that_leaves_out_the_steps_suggests_a_rehearsal(outcome) -> None:
    job = training()
    report_traits(job, [("first",), ("other",)])
    finish_drill(job, outcome, "it is too large")
    [line] = [line for line in of(Log, job.past) if "too large" in line.text]
    assert "`keepstep rehearse`" in line.text


def test_a_failed_census_does_not_keep_drills_from_checking_the_restore() -> None:
    job = training()
    for worker in job.generation.ranks:
        job.send(CensusTaken(worker=worker, ok=False, detail="library.counter", drill_address="here:0"))
    finish_drill(job, "unrestorable", "the script ended during the warm-up")
    assert not protection(job)["on"]


def test_a_drill_that_stalls_long_delays_the_next() -> None:
    job = verified()
    job.send(DrillStallCharged(worker=0, total_s=40.0))
    assert not of(StartDrill, job.advance_time(69_990))
    assert of(StartDrill, job.advance_time(20))


@pytest.mark.parametrize(
    ("outcome", "result", "checked"),
    [("restored", "restore_only", "only the restore"), ("warmed_up", "warm_up_only", "only the warm-up")],
)
def test_a_drill_without_steps_does_not_verify_the_job(outcome: str, result: str, checked: str) -> None:
    old = training(world_size=40)
    report_traits(old, [("first" if rank == 0 else "other",) for rank in range(40)])
    finish_drill(old, "passed")
    finish_drill(old, outcome, "too much")
    for job in (after_controller_restart(old), old):
        found = verification(job)
        assert (found["drill"], found["drill_result"], found["drills_passed"]) == ("skipped", result, 1)
        assert checked in found["reason"] and found["reason"] in old.log_text()
        assert protection(job)["on"] and not found["verified"]
    for _ in range(2):
        old.advance_time(3601)
        finish_drill(old, "passed")
    assert verification(old)["verified"]


def test_a_drill_without_steps_leaves_an_earlier_pass_in_force() -> None:
    job = verified()
    for _ in range(2):
        job.advance_time(3601)
        finish_drill(job, "restored", "too much")
    assert verification(job)["verified"]


def test_a_restore_alone_turns_protection_on_again_without_verifying() -> None:
    job = verified()
    for outcome in ("unrestorable", "warmed_up", "restored"):
        job.advance_time(3601)
        finish_drill(job, outcome, "why")
        assert protection(job)["on"] == (outcome == "restored")
    assert verification(job)["drill_result"] == "restore_only"


def with_spare_nodes(traits: list[tuple[str, ...]]) -> Job:
    """Return a job whose spares are on two further nodes, and whose first drill has started."""
    job = training(world_size=len(traits), spares=2, slots=len(traits))
    for node in ("a", "b"):
        job.send(AgentJoined(node=node, slots=1))
        job.advance_time(1)
        wait_for_ranks(job)
    report_traits(job, traits)
    return job


def drilled_places(job: Job) -> list[tuple[str, int]]:
    workers = job.machine.state.members.workers
    return [(workers[drill.worker].node, drill.rank) for drill in of(StartDrill, job.past)]


def test_each_spare_node_fills_its_caches_for_each_device_without_delaying_verification() -> None:
    job = with_spare_nodes([("other", "setup", "shapes", f"cuda:{rank % 2}") for rank in range(4)])
    for outcome in ("passed", "cached", "cached", "cached"):
        assert of(StartDrill, job.past)[-1].caches_only == (outcome == "cached")
        finish_drill(job, outcome)
        assert verification(job)["verified"] and verification(job)["drills_passed"] == 1
    job.advance_time(1)
    assert drilled_places(job) == [("b", 0), ("a", 0), ("a", 1), ("b", 1)]
    cached = after_controller_restart(job).machine.state.verification.cached
    assert cached == {"here": {0, 1, 2, 3}, "a": {0, 1}, "b": {0, 1}}


def test_caches_are_filled_while_the_first_drills_wait_for_the_budget() -> None:
    job = with_spare_nodes([("first",), ("other",)])
    job.send(DrillStallCharged(worker=0, total_s=100.0))
    finish_drill(job, "passed")
    finish_drill(job, "cached")
    job.advance_time(3600)
    assert drilled_places(job) == [("b", 0), ("a", 0)]
    assert "at most 0.2% of the job's time" in verification(job)["reason"]


def test_a_node_that_cannot_fill_its_caches_does_not_hold_up_other_drills() -> None:
    job = with_spare_nodes([("other",)] * 2)
    finish_drill(job, "passed")
    for pause_s in (5, 10, 3600 - 15):
        finish_drill(job, "crashed", "its process died")
        assert job.machine.state.verification.running is None
        job.advance_time(pause_s + 0.1)
    assert [node for node, _ in drilled_places(job)] == ["b", "a", "a", "a", "b"]
    assert verification(job)["verified"]


def test_a_rank_that_uses_a_service_is_named_and_only_the_others_are_drilled_again() -> None:
    old = training()
    report_traits(old, [("first",), ("other",)])
    finish_drill(old, "uses_service", "it uses the service at queue:80")
    finish_drill(old, "passed")
    for job in (after_controller_restart(old), old):
        wait_for_ranks(job)
        for _ in range(3):
            job.advance_time(3601)
            assert drilled_ranks(job)[-1] == 1
            finish_drill(job, "passed")
        assert protection(job)["on"]
        assert (verification(job)["drill"], verification(job)["drill_result"]) == ("skipped", "uses_service")
    kill_rank(old, 0)
    assert (
        "rank 0 is not drilled, because it uses the service at queue:80" in closed_incident(old)["unverified"]
    )


def test_a_service_does_not_end_the_drills_that_could_turn_protection_on_again() -> None:
    job = training()
    pass_census(job)
    for outcome in ("unrestorable", "uses_service"):
        finish_drill(job, outcome, "why")
        assert not protection(job)["on"]
        job.advance_time(200)
    finish_drill(job, "passed")
    assert protection(job)["on"]
