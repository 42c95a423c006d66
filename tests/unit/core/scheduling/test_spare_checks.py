"""A spare that fails its check is ended and never used; its slot is given up after the second failure."""

from __future__ import annotations

import pytest

from keepstep.core.actions import (
    Announce,
    CheckSpare,
    EndJob,
    KillWorker,
    MeasureLink,
    Persist,
    StandBy,
    StartWorker,
)
from keepstep.core.events import (
    AgentDisconnected,
    AgentJoined,
    LinkMeasured,
    SpareChecked,
    StateDescribed,
    UsageRejected,
    WorkerIdle,
)
from keepstep.core.faults import CheckFault, is_check_fault, parse_check_fault
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.types import StatePart
from tests.unit.core.harness import Job, of, training

GIGA = 10**9


def good(worker: int, free_bytes: int = 0) -> SpareChecked:
    return SpareChecked(worker=worker, ok=True, free_bytes=free_bytes)


def bad(worker: int) -> SpareChecked:
    return SpareChecked(worker=worker, ok=False, detail="cuda:3 computes wrongly")


def start_next(job: Job) -> int:
    """Let the refill start a spare; its number."""
    actions = job.let_time_pass(5)
    (start,) = of(StartWorker, actions)
    return start.worker


def test_a_worker_that_fails_before_it_parks_is_ended_and_another_is_started_on_another_slot() -> None:
    job = training(world_size=2, spares=1, slots=4)
    job.die(2)  # the spare
    number = start_next(job)
    actions = job.tell(bad(number))
    (kill,) = of(KillWorker, actions)
    assert kill.worker == number
    assert "cuda:3 computes wrongly" in kill.reason
    job.die(number)
    (start,) = of(StartWorker, job.let_time_pass(5))
    assert start.slot == 3, "a slot without a failure comes first"
    assert job.machine.state.start_failures == 0, "a failed check is no script that cannot start"


def test_a_slot_is_quarantined_at_the_second_failure_and_stays_so_for_the_next_controller() -> None:
    job = training(world_size=2, spares=1, slots=3)
    job.die(2)
    for _ in range(2):
        number = start_next(job)
        job.tell(bad(number))
        job.die(number)
    assert not of(StartWorker, job.let_time_pass(60)), "no slot is left for a spare"
    assert "slot 2 of here is quarantined" in job.said()
    resumed = JobMachine.resume(job.machine.config, of(Persist, job.past))
    assert resumed.state.members.quarantined == {("here", 2)}


def starting(slots: int = 2) -> Job:
    """A job of two ranks whose first workers have not parked yet."""
    job = Job(JobMachine(JobConfig(world_size=2, spare_timeout_s=100)))
    job.tell(AgentJoined(node="here", slots=slots))
    return job


def test_a_first_worker_that_ends_over_its_check_is_replaced_and_not_taken_for_a_script_that_failed() -> None:
    """Nobody ended it: the controller that was told what it found is gone."""
    job = starting()
    (start,) = of(StartWorker, job.die(0, status=80, phase="PARKED"))
    assert start.slot == 0
    assert "worker 0 (slot 0 of here) failed its check and has ended: see logs/worker-0.stderr" in job.said()
    assert "keepstep.init()" not in job.said()
    [end] = of(EndJob, job.die(1, status=80, phase="SETUP"))
    assert end.exit_code == 80 and "before it reached keepstep.init()" in end.reason, "the script's own code"


def test_a_job_that_cannot_begin_for_failed_checks_ends_with_that_reason() -> None:
    job = starting()
    for number in (0, 2):
        job.tell(bad(number))
        job.die(number)
    [end] = of(EndJob, job.let_time_pass(101))
    assert "1 free slot for a world of 2 (quarantined after failed checks: slot 0 of here)" in end.reason


def test_a_failing_spare_never_gets_a_rank() -> None:
    job = training(world_size=2, spares=2)
    job.tell(bad(2))
    job.die(1)
    job.let_time_pass(0.1)
    assert job.generation.ranks == (0, 3)


def test_spares_are_asked_every_hour_and_one_that_does_not_answer_is_ended() -> None:
    job = training(world_size=2, spares=2, spare_check_s=3600, spare_check_timeout_s=60)
    for worker in (2, 3):
        job.tell(good(worker))
    asked = of(CheckSpare, job.let_time_pass(3599))
    assert not asked
    asked = of(CheckSpare, job.let_time_pass(2))
    assert {action.worker for action in asked} == {2, 3}
    job.tell(good(2))
    actions = job.let_time_pass(61)
    assert [action.worker for action in of(KillWorker, actions)] == [3]
    assert "no answer within 60 s" in job.said()
    again = of(CheckSpare, job.let_time_pass(3600))
    assert {action.worker for action in again} == {2}


def test_a_promotion_does_not_wait_for_a_check_that_is_under_way() -> None:
    job = training(world_size=2, spares=1, spare_check_s=10)
    job.tell(good(2))
    job.let_time_pass(10.5)
    job.die(1)
    actions = job.let_time_pass(0.05) + job.last
    assert of(Announce, actions)
    assert job.generation.ranks == (0, 2)
    assert not of(KillWorker, job.tell(bad(2))), "a rank is no spare any more"
    assert not of(KillWorker, job.let_time_pass(100))


def test_a_spare_without_room_for_the_state_of_a_rank_is_ended_once_the_size_is_known() -> None:
    job = training(world_size=2, spares=2)
    job.tell(good(2, free_bytes=2 * GIGA))
    job.tell(good(3, free_bytes=20 * GIGA))
    part = StatePart(part="parameters", identity="p", tensors=1, bytes=3 * GIGA)
    for rank in range(2):
        job.tell(
            StateDescribed(worker=rank, rank=rank, step=2, shard="s", place="a whole copy", parts=(part,))
        )
    assert [action.worker for action in of(KillWorker, job.past)] == [2]
    assert "2 GB of memory free, the state of a rank has 3 GB" in job.said()
    number = start_next_after(job, 2)
    job.tell(good(number, free_bytes=GIGA))
    assert [action.worker for action in of(KillWorker, job.last)] == [number]


def start_next_after(job: Job, dead: int) -> int:
    job.die(dead)
    return start_next(job)


def test_mode_observe_ends_no_spare() -> None:
    job = training(world_size=2, spares=1, observe=True)
    assert not of(KillWorker, job.tell(bad(2)))
    [incident] = job.persisted("incident_closed")
    assert (
        "would end spare worker 2" in incident["would"]["text"] and "computes wrongly" in incident["reason"]
    )


def test_mode_observe_asks_spares_again_and_makes_them_good() -> None:
    job = training(world_size=2, spares=2, observe=True, spare_check_s=10, spare_check_timeout_s=5)
    for worker in (2, 3):
        job.tell(good(worker))
    assert {check.worker for check in of(CheckSpare, job.let_time_pass(11))} == {2, 3}
    job.tell(good(2))
    assert not of(KillWorker, job.let_time_pass(6)) and "would end spare worker 3" in job.said()
    job.die(3)
    assert start_next(job) == 4


# ---- rehearsals -----------------------------------------------------------------------------------


def park_next(job: Job) -> tuple[int, bool]:
    """The next spare parks warm. Its number, and whether it is told to rehearse."""
    number = start_next(job)
    return number, bool(of(StandBy, job.tell(WorkerIdle(worker=number, readiness="warm"))))


def test_after_three_spares_in_a_row_that_failed_their_rehearsal_spares_stay_warm() -> None:
    job = training(world_size=2, spares=1)
    job.die(2, status=77, phase="SETUP")
    number, rehearses = park_next(job)
    assert rehearses
    job.tell(UsageRejected(worker=number, message="no such sampler"))
    job.die(number, status=2, phase="SETUP")
    assert "spares stay warm" not in job.said()
    number, rehearses = park_next(job)
    assert rehearses
    job.die(number, status=-11, phase="STEP")
    number, rehearses = park_next(job)
    assert not rehearses, "the fourth waits in init()"
    assert not of(KillWorker, job.last) and not of(StartWorker, job.let_time_pass(60))
    assert job.said().count("spares stay warm") == 1
    job.die(1)
    job.let_time_pass(0.1)
    assert job.generation.ranks == (0, number), "and serves"
    assert JobMachine.resume(job.machine.config, of(Persist, job.past)).state.spares_stay_warm


def test_a_hot_spare_between_failed_rehearsals_and_deaths_in_init_count_for_nothing() -> None:
    job = training(world_size=2, spares=1)
    number = 2
    for _ in range(2):
        job.die(number, status=77, phase="SETUP")
        number, rehearses = park_next(job)
        assert rehearses
    job.tell(WorkerIdle(worker=number, readiness="hot"))
    for phase in ("PARKED", "SETUP", "SETUP", "PARKED"):
        job.die(number, phase=phase)
        number, rehearses = park_next(job)
        assert rehearses


def test_spares_that_are_refused_before_they_park_are_not_started_without_end() -> None:
    job = training(world_size=2, spares=1)
    job.die(2)
    for _ in range(3):
        number = start_next(job)
        job.tell(UsageRejected(worker=number, message="there is no train.py"))
        job.die(number, status=127)
    assert not of(StartWorker, job.let_time_pass(60))
    assert "the last 3 spares died while starting: no more are started" in job.said()


# ---- between nodes --------------------------------------------------------------------------------


def of_two_nodes() -> Job:
    job = training(world_size=2, spares=0, slots=2)
    job.tell(AgentJoined(node="other", slots=1))
    job.machine.state.members.start("other", 0)
    job.tell(WorkerIdle(worker=2, readiness="warm"))
    job.tell(good(2))
    return job


def test_the_link_of_a_spare_on_another_node_is_measured_and_a_slow_one_ends_it_at_the_second_look() -> None:
    job = of_two_nodes()
    (measure,) = of(MeasureLink, job.past)
    assert (measure.node, measure.to) == ("other", "here")
    slow = LinkMeasured(node="other", to="here", bytes_per_s=1_000_000)
    assert of(MeasureLink, job.tell(slow)), "one bad measurement proves nothing"
    actions = job.tell(slow)
    assert [action.worker for action in of(KillWorker, actions)] == [2]
    assert "its node reaches here with 1 MB/s only" in job.said()


def test_a_spare_is_called_ready_when_its_nodes_link_has_been_found_good() -> None:
    job = of_two_nodes()

    def told() -> str:
        [spare] = job.machine.snapshot()["spares"]
        return str(spare["readiness"])

    assert told() == ""
    job.tell(LinkMeasured(node="other", to="here", bytes_per_s=1_000_000))
    assert told() == ""
    job.tell(LinkMeasured(node="other", to="here", bytes_per_s=GIGA))
    assert told() == "warm"


def test_a_rank_does_not_wait_for_the_link_of_its_heir_to_be_measured() -> None:
    job = of_two_nodes()
    job.die(1)
    job.let_time_pass(0.1)
    assert job.generation.ranks == (0, 2)


def test_the_link_is_measured_again_as_often_as_spares_are_checked() -> None:
    job = of_two_nodes()
    job.tell(LinkMeasured(node="other", to="here", bytes_per_s=GIGA))
    every_s = job.machine.config.spare_check_s
    assert not of(MeasureLink, job.let_time_pass(every_s - 1))
    job.let_time_pass(2)
    assert of(MeasureLink, job.last + job.tell(good(2)) + job.let_time_pass(1))


def test_a_spare_behind_a_link_that_was_slow_once_comes_after_all_others() -> None:
    job = of_two_nodes()
    job.tell(AgentJoined(node="third", slots=1))
    job.machine.state.members.start("third", 0)
    job.tell(WorkerIdle(worker=3, readiness="warm"))
    job.tell(LinkMeasured(node="other", to="here", bytes_per_s=1_000_000))
    job.die(1)
    job.let_time_pass(0.1)
    assert job.generation.ranks == (0, 3)


def test_a_good_link_after_a_bad_one_counts() -> None:
    job = of_two_nodes()
    job.tell(LinkMeasured(node="other", to="here", detail="cannot send to here: timed out"))
    job.tell(LinkMeasured(node="other", to="here", bytes_per_s=GIGA))
    job.tell(LinkMeasured(node="other", to="here", detail="cannot send to here: timed out"))
    assert not of(KillWorker, job.past)


def test_a_spare_is_not_blamed_for_an_agent_that_is_away() -> None:
    """Agents come back to a new controller one after another."""
    job = of_two_nodes()
    job.tell(AgentDisconnected(node="here", reason="a new controller"))
    for _ in range(2):
        job.tell(
            LinkMeasured(node="other", to="here", detail="here cannot be measured: there is no node here")
        )
    assert not of(KillWorker, job.past)
    job.tell(AgentJoined(node="here", slots=2, workers=(0, 1)))
    assert len(of(MeasureLink, job.past)) == 2, "and its link is measured once there is somebody to reach"


# ---- the vocabulary -------------------------------------------------------------------------------


def test_a_bad_check_can_be_ordered_by_slot_or_worker() -> None:
    assert parse_check_fault("slot=3,check=bad") == CheckFault(slot=3)
    late = parse_check_fault(" worker=4, check=bad, since=2")
    assert str(late) == "worker=4,check=bad,since=2"
    assert not late.strikes(4, 0, 1)
    assert late.strikes(4, 0, 2)
    assert not is_check_fault("rank=2,step=7")


@pytest.mark.parametrize(
    "text", ["check=bad", "slot=1,worker=2,check=bad", "slot=1,check=odd", "slot=x,check=bad", "rank=1,check=bad"]
)  # fmt: skip
def test_an_order_that_means_nothing_is_refused_in_one_line(text: str) -> None:
    with pytest.raises(ValueError):
        parse_check_fault(text)
