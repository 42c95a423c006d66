"""A spare that fails its self-test is killed, and its slot is quarantined after the second failure."""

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
    return SpareChecked(worker=worker, ok=False, detail="cuda:3 computed a wrong result")


def start_next(job: Job) -> int:
    """Wait for a new spare to be started, and return its number."""
    actions = job.advance_time(5)
    (start,) = of(StartWorker, actions)
    return start.worker


def test_failed_self_test_kills_the_worker_and_starts_one_on_another_slot() -> None:
    job = training(world_size=2, spares=1, slots=4)
    job.die(2)  # the spare
    number = start_next(job)
    actions = job.send(bad(number))
    (kill,) = of(KillWorker, actions)
    assert kill.worker == number
    assert "cuda:3 computed a wrong result" in kill.reason
    job.die(number)
    (start,) = of(StartWorker, job.advance_time(5))
    assert start.slot == 3, "a slot without a failure comes first"
    assert job.machine.state.restarts.start_failures == 0, "a failed self-test is not a start failure"


def test_second_failure_quarantines_the_slot_across_controller_restarts() -> None:
    job = training(world_size=2, spares=1, slots=3)
    job.die(2)
    for _ in range(2):
        number = start_next(job)
        job.send(bad(number))
        job.die(number)
    assert not of(StartWorker, job.advance_time(60)), "no slot is left for a spare"
    assert "slot 2 of here is quarantined" in job.log_text()
    resumed = JobMachine.resume(job.machine.config, of(Persist, job.past))
    assert resumed.state.members.quarantined == {("here", 2)}


def starting(slots: int = 2) -> Job:
    """Return a two-rank job whose first workers are still starting."""
    job = Job(JobMachine(JobConfig(world_size=2, spare_timeout_s=100)))
    job.send(AgentJoined(node="here", slots=slots))
    return job


def test_exit_after_a_failed_self_test_is_not_a_script_failure() -> None:
    """The worker exits on its own, because the controller that received its result is gone."""
    job = starting()
    (start,) = of(StartWorker, job.die(0, status=80, phase="PARKED"))
    assert start.slot == 0
    assert (
        "worker 0 (slot 0 of here) failed its self-test and exited: see logs/worker-0.stderr"
        in job.log_text()
    )
    assert "keepstep.init()" not in job.log_text()
    [end] = of(EndJob, job.die(1, status=80, phase="SETUP"))
    assert end.exit_code == 80 and "before it reached keepstep.init()" in end.reason, "the script's own code"


def test_startup_timeout_names_the_quarantined_slots() -> None:
    job = starting()
    for number in (0, 2):
        job.send(bad(number))
        job.die(number)
    [end] = of(EndJob, job.advance_time(101))
    assert "1 free slot for world size 2 (quarantined after failed checks: slot 0 of here)" in end.reason


def test_a_failing_spare_never_gets_a_rank() -> None:
    job = training(world_size=2, spares=2)
    job.send(bad(2))
    job.die(1)
    job.advance_time(0.1)
    assert job.generation.ranks == (0, 3)


def test_spares_are_tested_hourly_and_killed_if_unresponsive() -> None:
    job = training(world_size=2, spares=2, spare_check_s=3600, spare_check_timeout_s=60)
    for worker in (2, 3):
        job.send(good(worker))
    asked = of(CheckSpare, job.advance_time(3599))
    assert not asked
    asked = of(CheckSpare, job.advance_time(2))
    assert {action.worker for action in asked} == {2, 3}
    job.send(good(2))
    actions = job.advance_time(61)
    assert [action.worker for action in of(KillWorker, actions)] == [3]
    assert "no response within 60 s" in job.log_text()
    again = of(CheckSpare, job.advance_time(3600))
    assert {action.worker for action in again} == {2}


def test_promotion_does_not_wait_for_a_running_self_test() -> None:
    job = training(world_size=2, spares=1, spare_check_s=10)
    job.send(good(2))
    job.advance_time(10.5)
    job.die(1)
    actions = job.advance_time(0.05) + job.last
    assert of(Announce, actions)
    assert job.generation.ranks == (0, 2)
    assert not of(KillWorker, job.send(bad(2))), "it is no longer a spare"
    assert not of(KillWorker, job.advance_time(100))


def test_spare_without_enough_memory_is_killed_once_the_state_size_is_known() -> None:
    job = training(world_size=2, spares=2)
    job.send(good(2, free_bytes=2 * GIGA))
    job.send(good(3, free_bytes=20 * GIGA))
    part = StatePart(part="parameters", identity="p", tensors=1, bytes=3 * GIGA)
    for rank in range(2):
        job.send(
            StateDescribed(worker=rank, rank=rank, step=2, shard="s", place="a whole copy", parts=(part,))
        )
    assert [action.worker for action in of(KillWorker, job.past)] == [2]
    assert "2 GB of memory is free, but a rank's state needs 3 GB" in job.log_text()
    number = start_next_after(job, 2)
    job.send(good(number, free_bytes=GIGA))
    assert [action.worker for action in of(KillWorker, job.last)] == [number]


def start_next_after(job: Job, dead: int) -> int:
    job.die(dead)
    return start_next(job)


def test_observe_mode_kills_no_spare() -> None:
    job = training(world_size=2, spares=1, observe=True)
    assert not of(KillWorker, job.send(bad(2)))
    [incident] = job.persisted("incident_closed")
    assert (
        "would replace spare worker 2" in incident["would"]["text"]
        and "computed a wrong result" in incident["reason"]
    )


def test_observe_mode_still_tests_and_replenishes_spares() -> None:
    job = training(world_size=2, spares=2, observe=True, spare_check_s=10, spare_check_timeout_s=5)
    for worker in (2, 3):
        job.send(good(worker))
    assert {check.worker for check in of(CheckSpare, job.advance_time(11))} == {2, 3}
    job.send(good(2))
    assert not of(KillWorker, job.advance_time(6)) and "would replace spare worker 3" in job.log_text()
    job.die(3)
    assert start_next(job) == 4


# ---- warm-up -------------------------------------------------------------------------------------


def start_warm_spare(job: Job) -> tuple[int, bool]:
    """Start the next spare as warm. Return its number and whether it is told to warm up."""
    number = start_next(job)
    return number, bool(of(StandBy, job.send(WorkerIdle(worker=number, readiness="warm"))))


def test_spares_stay_warm_after_three_failed_warm_ups() -> None:
    job = training(world_size=2, spares=1)
    job.die(2, status=77, phase="SETUP")
    number, warms_up = start_warm_spare(job)
    assert warms_up
    job.send(UsageRejected(worker=number, message="no such sampler"))
    job.die(number, status=2, phase="SETUP")
    assert "spares stay warm" not in job.log_text()
    number, warms_up = start_warm_spare(job)
    assert warms_up
    job.die(number, status=-11, phase="STEP")
    number, warms_up = start_warm_spare(job)
    assert not warms_up, "the fourth waits in init()"
    assert not of(KillWorker, job.last) and not of(StartWorker, job.advance_time(60))
    assert job.log_text().count("spares stay warm") == 1
    job.die(1)
    job.advance_time(0.1)
    assert job.generation.ranks == (0, number), "a warm spare can still take a rank"
    assert JobMachine.resume(job.machine.config, of(Persist, job.past)).state.spare_pool.stays_warm


def test_hot_spare_resets_warm_up_failures_and_idle_deaths_do_not_count() -> None:
    job = training(world_size=2, spares=1)
    number = 2
    for _ in range(2):
        job.die(number, status=77, phase="SETUP")
        number, warms_up = start_warm_spare(job)
        assert warms_up
    job.send(WorkerIdle(worker=number, readiness="hot"))
    for phase in ("PARKED", "SETUP", "SETUP", "PARKED"):
        job.die(number, phase=phase)
        number, warms_up = start_warm_spare(job)
        assert warms_up


def test_repeated_usage_errors_at_startup_delay_new_spares() -> None:
    job = training(world_size=2, spares=1)
    job.die(2)
    for _ in range(3):
        number = start_next(job)
        job.send(UsageRejected(worker=number, message="there is no train.py"))
        job.die(number, status=127)
    assert not of(StartWorker, job.advance_time(10))
    assert "the last 3 spares died while starting: trying again in 15 s" in job.log_text()


# ---- bandwidth -----------------------------------------------------------------------------------


def of_two_nodes() -> Job:
    job = training(world_size=2, spares=0, slots=2)
    job.send(AgentJoined(node="other", slots=1))
    job.machine.state.members.start("other", 0)
    job.send(WorkerIdle(worker=2, readiness="warm"))
    job.send(good(2))
    return job


def test_spare_is_killed_after_two_slow_bandwidth_measurements() -> None:
    job = of_two_nodes()
    (measure,) = of(MeasureLink, job.past)
    assert (measure.node, measure.to) == ("other", "here")
    slow = LinkMeasured(node="other", to="here", bytes_per_s=1_000_000)
    assert of(MeasureLink, job.send(slow)), "one bad measurement proves nothing"
    actions = job.send(slow)
    assert [action.worker for action in of(KillWorker, actions)] == [2]
    assert "its node reaches here at only 1 MB/s" in job.log_text()


def test_spare_is_shown_as_ready_after_a_good_measurement() -> None:
    job = of_two_nodes()

    def sent() -> str:
        [spare] = job.machine.snapshot()["spares"]
        return str(spare["readiness"])

    assert sent() == ""
    job.send(LinkMeasured(node="other", to="here", bytes_per_s=1_000_000))
    assert sent() == ""
    job.send(LinkMeasured(node="other", to="here", bytes_per_s=GIGA))
    assert sent() == "warm"


def test_recovery_does_not_wait_for_the_measurement() -> None:
    job = of_two_nodes()
    job.die(1)
    job.advance_time(0.1)
    assert job.generation.ranks == (0, 2)


def test_bandwidth_is_measured_at_the_self_test_interval() -> None:
    job = of_two_nodes()
    job.send(LinkMeasured(node="other", to="here", bytes_per_s=GIGA))
    every_s = job.machine.config.spare_check_s
    assert not of(MeasureLink, job.advance_time(every_s - 1))
    job.advance_time(2)
    assert of(MeasureLink, job.last + job.send(good(2)) + job.advance_time(1))


def test_spare_with_one_slow_measurement_is_chosen_last() -> None:
    job = of_two_nodes()
    job.send(AgentJoined(node="third", slots=1))
    job.machine.state.members.start("third", 0)
    job.send(WorkerIdle(worker=3, readiness="warm"))
    job.send(LinkMeasured(node="other", to="here", bytes_per_s=1_000_000))
    job.die(1)
    job.advance_time(0.1)
    assert job.generation.ranks == (0, 3)


def test_good_measurement_resets_the_failure_count() -> None:
    job = of_two_nodes()
    job.send(LinkMeasured(node="other", to="here", detail="cannot send to here: timed out"))
    job.send(LinkMeasured(node="other", to="here", bytes_per_s=GIGA))
    job.send(LinkMeasured(node="other", to="here", detail="cannot send to here: timed out"))
    assert not of(KillWorker, job.past)


def test_measurement_to_a_disconnected_agent_does_not_fail_the_spare() -> None:
    """Agents rejoin a restarted controller one at a time."""
    job = of_two_nodes()
    job.send(AgentDisconnected(node="here", reason="a new controller"))
    for _ in range(2):
        job.send(
            LinkMeasured(node="other", to="here", detail="here cannot be measured: there is no node here")
        )
    assert not of(KillWorker, job.past)
    job.send(AgentJoined(node="here", slots=2, workers=(0, 1)))
    assert len(of(MeasureLink, job.past)) == 2, "it is measured again once the agent has rejoined"


# ---- fault specifications ------------------------------------------------------------------------


def test_check_fault_selects_a_slot_or_worker() -> None:
    assert parse_check_fault("slot=3,check=bad") == CheckFault(slot=3)
    late = parse_check_fault(" worker=4, check=bad, since=2")
    assert str(late) == "worker=4,check=bad,since=2"
    assert not late.applies_to(4, 0, 1)
    assert late.applies_to(4, 0, 2)
    assert not is_check_fault("rank=2,step=7")


@pytest.mark.parametrize(
    "text", ["check=bad", "slot=1,worker=2,check=bad", "slot=1,check=odd", "slot=x,check=bad", "rank=1,check=bad"]
)  # fmt: skip
def test_invalid_check_fault_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        parse_check_fault(text)
