"""Recurring long step segments keep a job unverified until a drill has repeated one."""

import pytest

from keepstep.core.actions import StartDrill
from keepstep.core.events import (
    CensusTaken,
    DrillFinished,
    DrillStallCharged,
    LongSegmentShare,
    LongSegmentsTimed,
)
from keepstep.core.long_segments import least_duration_s
from tests.unit.core.harness import of
from tests.unit.core.transparent_job import after_controller_restart, finish_drill, kill_rank, training

ROLLOUT = 10
EVALUATION = 17


def verified(**config):
    """Return a job in which rank 0 is of one kind, and all other ranks are of another."""
    job = training(**config)
    for worker in job.generation.ranks:
        role = "other" if worker else "first"
        job.send(CensusTaken(worker=worker, ok=True, drill_address=f"here:{worker}", traits=(role, "", "")))
    finish_drill(job, "passed")
    finish_drill(job, "passed")
    assert reason(job) is None
    return job


def report(job, shares, worker=1, elapsed_s=100.0, **fields):
    found = tuple(LongSegmentShare(kind=kind, share=share, step=64) for kind, share in shares.items())
    job.send(LongSegmentsTimed(worker=worker, elapsed_s=elapsed_s, shares=found, **fields))


def last_drill(job):
    return of(StartDrill, job.past)[-1]


def repeat(job, *kinds):
    drill = last_drill(job)
    job.send(
        DrillFinished(
            worker=drill.worker, drill=drill.drill, rank=drill.rank, outcome="passed", segment_kinds=kinds
        )
    )


def reason(job):
    return job.machine.state.why_unverified()


def test_long_segments_withdraw_the_verification_until_a_drill_has_repeated_one():
    job = verified(world_size=4)
    report(job, {ROLLOUT: 0.6}, worker=3)
    assert "long steps of rank 3, such as step 64, which take 60%" in reason(job)
    assert (last_drill(job).rank, last_drill(job).segment_kind) == (3, ROLLOUT)
    repeat(job, ROLLOUT)
    assert reason(job) is None


@pytest.mark.parametrize("is_open", [False, True])
def test_an_incident_before_that_drill_is_unverified(is_open):
    job = verified()
    if is_open:
        kill_rank(job, 0)
    report(job, {ROLLOUT: 0.6})
    if not is_open:
        kill_rank(job, 0)
    job.resume_all(6)
    incident = job.persisted("incident_closed")[-1]
    assert not incident["bit_exact"] and "long steps" in incident["unverified"]


def test_the_share_must_exceed_a_fifth_and_then_fall_to_a_tenth():
    job = verified()
    for share, is_verified in ((0.2, True), (0.21, False), (0.12, False), (0.09, True)):
        report(job, {ROLLOUT: share})
        assert (reason(job) is None) == is_verified


def test_a_drill_of_an_evaluation_does_not_stand_for_a_rollout():
    job = verified()
    report(job, {ROLLOUT: 0.3, EVALUATION: 0.4})
    repeat(job, EVALUATION)
    assert reason(job) and last_drill(job).segment_kind == ROLLOUT


def test_a_drill_that_misses_its_segment_is_repeated_after_a_pause():
    job = verified()
    report(job, {ROLLOUT: 0.6})
    repeat(job)
    assert reason(job) and last_drill(job).drill == 3
    job.advance_time(5.1)
    assert (last_drill(job).drill, last_drill(job).segment_kind) == (4, ROLLOUT)


@pytest.mark.parametrize("outcome", ["restored", "unrepeatable"])
def test_a_segment_that_costs_too_much_or_differs_is_explained_and_not_tried_again_soon(outcome):
    job = verified()
    report(job, {ROLLOUT: 0.6})
    finish_drill(job, outcome, "the cause")
    job.advance_time(60)
    assert "the cause" in reason(job) and last_drill(job).drill == 3


def test_a_drill_has_time_for_a_segment_that_takes_hours():
    job = verified()
    report(job, {36: 0.6})
    assert last_drill(job).timeout_s > 20 * least_duration_s(36) > 3600


def test_the_stalls_of_drills_are_no_long_segments():
    job = verified()
    job.send(DrillStallCharged(worker=0, total_s=40.0))
    report(job, {ROLLOUT: 0.4})
    assert reason(job) is None
    report(job, {ROLLOUT: 0.4}, elapsed_s=300.0)
    assert reason(job)


def test_a_new_controller_knows_what_has_been_repeated():
    job = verified()
    report(job, {ROLLOUT: 0.6})
    assert reason(after_controller_restart(job)) == reason(job)
    repeat(job, ROLLOUT)
    job = after_controller_restart(job)
    report(job, {ROLLOUT: 0.6})
    assert reason(job) is None


def test_a_long_first_segment_withholds_the_verification_without_a_drill():
    job = verified()
    report(job, {}, first_segment_s=10.0)
    assert "first 60 s" in reason(job) and last_drill(job).drill == 2
    assert reason(after_controller_restart(job)) == reason(job)
    report(job, {})
    assert reason(job) is None and reason(after_controller_restart(job)) is None


def test_drills_and_notes_do_not_grow_with_the_ranks():
    job = verified(world_size=64)
    notes = len(job.persisted("note"))
    for first_segment_s in (10.0, 0.0):
        for worker in range(64):
            report(job, {ROLLOUT: 0.6}, worker=worker, first_segment_s=first_segment_s)
    repeat(job, ROLLOUT)
    assert reason(job)
    repeat(job, ROLLOUT)
    assert reason(job) is None and len(job.persisted("note")) - notes == 6


def test_drills_that_crash_in_a_long_segment_leave_protection_on():
    job = verified()
    report(job, {EVALUATION: 0.6})
    for _ in range(4):
        finish_drill(job, "crashed", "the cause")
        assert "the cause" in reason(job) and not job.machine.state.verification.unrestorable
        job.advance_time(60)
