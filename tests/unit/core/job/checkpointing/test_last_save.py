"""The save before a stop, and before giving up for lack of a spare."""

import pytest

from keepstep.core.actions import (
    DeliverSignal,
    EndJob,
    KillWorker,
    Log,
    RescueCheckpoint,
    SaveCheckpoint,
    StayForCheckpoint,
)
from keepstep.core.events import (
    CheckpointOffered,
    CheckpointStarted,
    FingerprintTaken,
    LeaveAnnounced,
    NodeSignalled,
    SignalDeferred,
    StopRequested,
)
from keepstep.exit_codes import EXIT_TEMPFAIL
from tests.unit.core.checkpointing_job import CheckpointingJob, training
from tests.unit.core.harness import of

STOP = StopRequested(signal="SIGTERM")


def stops(job):
    return any(one.stop for one in of(SaveCheckpoint, job.past))


def drain(job, node, signal="SIGUSR1"):
    job.send(NodeSignalled(node=node, signal=signal, draining=True))
    job.send(LeaveAnnounced(node=node, reason=signal))


def test_signal_is_forwarded_only_after_the_commit():
    job = training()
    assert of(StayForCheckpoint, job.send(STOP)) and stops(job)
    job.save(11)
    assert of(KillWorker, job.last) == of(KillWorker, job.past) != []
    assert "step 11 is saved" in of(EndJob, job.advance_time(30))[0].reason


@pytest.mark.parametrize("why", ["error", "deadline", "second signal"])
def test_stop_does_not_depend_on_the_save(why):
    job = training()
    job.send(STOP)
    if why == "error":
        job.write(job.begin_save(11), 11, 1, error="No space left on device")
    elif why == "deadline":
        job.advance_time(600.1)
    else:
        job.send(StopRequested(signal="SIGTERM", hard=True))
    assert len(of(KillWorker, job.past)) == 2
    (end,) = of(EndJob, job.advance_time(30))
    assert end.exit_code == 143 and "is saved" not in end.reason


def test_last_save_that_a_recovery_overtook_is_requested_again():
    job = training(world_size=3, spares=1)
    job.die(1)
    job.advance_time(0.1)
    job.send(STOP)
    name = job.spec.name(11, 0)
    job.write(name, 11, 2)  # it fails at once, because worker 1 is dead
    job.send(CheckpointStarted(worker=0, name=name, step=11, stop=True))
    assert len({one.serial for one in of(SaveCheckpoint, job.past)}) == 2
    job.save(12)
    assert "step 12 is saved" in of(EndJob, job.advance_time(30))[0].reason


def test_job_without_new_steps_stops_at_once():
    job = CheckpointingJob().find().start_ranks()
    assert of(KillWorker, job.send(STOP)) and not stops(job)


def test_signal_to_one_rank_takes_effect_and_to_all_stops_the_job():
    job = training()
    job.send(SignalDeferred(worker=1))
    assert [one.worker for one in of(DeliverSignal, job.advance_time(3))] == [1] and not stops(job)
    job = training()
    job.send(SignalDeferred(worker=1))
    job.send(SignalDeferred(worker=0), after_s=1.0)
    assert stops(job) and not of(DeliverSignal, job.advance_time(3))


def test_draining_all_nodes_stops_the_job_unless_all_ranks_can_migrate():
    job = training(nodes=2)
    drain(job, "node0")
    assert not stops(job) and of(SaveCheckpoint, job.past)  # there is no spare, so it saves as a precaution
    job.advance_time(20)
    drain(job, "node1")
    job.save(11)
    assert of(EndJob, job.advance_time(30))[0].reason.startswith("stopped by SIGUSR1; step 11 is saved")
    job = training(nodes=4, spares=2)
    drain(job, "node0")
    drain(job, "node1")
    assert not stops(job)


def test_steps_count_as_lost_if_the_survivors_cannot_save_them():
    job = training(max_restarts=0)
    job.die(1)
    job.advance_time(601)
    job.advance_time(601)
    assert job.persisted("incident_closed")[0]["steps_lost"] == 10


def test_survivors_that_are_furthest_save_for_dead_and_lagging_ranks():
    job = training(world_size=4, max_restarts=0)
    for rank in range(4):
        job.send(FingerprintTaken(worker=rank, rank=rank, step=2, shard=str(rank % 2), digest="d"))
    job.die(3)
    assert {one.worker for one in of(RescueCheckpoint, job.advance_time(601))} == {0, 1, 2}
    for worker, step in ((0, 11), (2, 10), (1, 11)):
        job.send(CheckpointOffered(worker=worker, step=step, lineage=f"l{step}"))
    orders = of(RescueCheckpoint, job.last)
    assert {one.worker: one.ranks for one in orders} == {0: (0, 2), 1: (1, 3)}
    for order in orders:
        for rank in order.ranks:
            job.write(order.name, 11, rank, worker=order.worker)
    (end,) = of(EndJob, job.commit())
    assert end.exit_code == EXIT_TEMPFAIL and "step 11 is saved" in end.reason
    assert job.persisted("incident_closed")[0]["steps_lost"] == 0


def test_death_during_the_last_save_leads_to_a_rescue_without_silent_survivors():
    job = training(world_size=3)
    job.send(STOP)
    job.write(job.begin_save(11), 11, 0)
    assert len(of(RescueCheckpoint, job.die(1))) == 2
    job.send(CheckpointOffered(worker=0, step=11, lineage="l"))
    assert [one.ranks for one in of(RescueCheckpoint, job.advance_time(301))] == [(0, 1, 2)]


@pytest.mark.parametrize(("saves", "level"), [(True, "warning"), (False, "error")])
def test_interrupt_is_an_error_only_if_its_save_fails(saves, level):
    job = training()
    job.send(StopRequested(signal="SIGINT"))
    if saves:
        job.save(11)
    job.advance_time(1000)
    job.advance_time(30)
    assert [line.level for line in of(Log, job.past) if line.text.startswith("stopped by")] == [level]


def test_stop_through_the_api_is_not_logged_as_an_error():
    job = training()
    job.send(StopRequested(signal="API", hard=True))
    job.advance_time(30)
    assert {line.level for line in of(Log, job.past) if line.text.startswith("stopped by API")} == {"info"}


def test_signal_that_the_script_handles_on_all_ranks_does_not_stop_the_job():
    job = training()
    for worker in (0, 1):
        job.send(SignalDeferred(worker=worker, signal="SIGUSR1", has_handler=True))
    assert [action.signal for action in of(DeliverSignal, job.advance_time(3))] == ["SIGUSR1"] * 2
    assert not stops(job)


def test_signal_that_would_kill_all_ranks_saves_first():
    job = training()
    for worker in (0, 1):
        job.send(SignalDeferred(worker=worker, signal="SIGUSR2"))
    assert stops(job) and "stopping on SIGUSR2" in job.log_text()
