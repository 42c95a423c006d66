"""A stop waits neither for a step that does not end nor for ranks that do not answer, unless it needs them."""

import pytest

from keepstep.core import events as evt
from keepstep.core.actions import EndJob, Persist, RescueCheckpoint, SaveFromMemory
from keepstep.core.job.machine import JobMachine
from tests.unit.core.checkpointing_job import training
from tests.unit.core.harness import of
from tests.unit.core.job.checkpointing.test_memory_save import STEP, STOP, assert_saves, sharded
from tests.unit.core.transparent_job import killed, wait_for_ranks


def replicated(ranks=2, **config):
    job = training(world_size=ranks, **config)
    for rank in range(ranks):
        job.send(evt.FingerprintTaken(worker=rank, rank=rank, step=2, shard="all", digest="d"))
    return job


def asked(actions):
    """Return the missing ranks that each worker was told of."""
    return {request.worker: request.ranks for request in of(RescueCheckpoint, actions) if not request.name}


def orders(job):
    return [request for request in of(RescueCheckpoint, job.past) if request.name]


def offer(job, *workers, step=STEP):
    for worker in workers:
        job.send(evt.CheckpointOffered(worker=worker, step=step, lineage="l"))


def interrupted(job):
    job.send(STOP)
    job.advance_time(5.1)
    return job


def assert_ends_saved(job, step=STEP):
    for order in orders(job):
        for rank in order.ranks:
            job.write(order.name, step, rank, worker=order.worker)
    job.commit()
    (end,) = of(EndJob, job.advance_time(30))
    assert end.exit_code == 143 and f"step {step} is saved" in end.reason


@pytest.mark.parametrize(
    ("step_s", "save_s", "wait_s"), [(0.1, 0, 5), (3, 0, 9), (90, 0, 15), (90, 7, 8), (90, 60, 5)]
)
def test_wait_for_the_step_leaves_time_for_the_save(step_s, save_s, wait_s):
    job = replicated()
    job.advance_time(101)
    job.save(STEP, seconds=save_s)
    for step in range(STEP + 1, STEP + 6):
        job.advance_time(step_s)
        job.train(step)
    job.send(STOP)
    assert not asked(job.advance_time(wait_s - 0.1))
    assert asked(job.advance_time(0.2)) == {0: (), 1: ()}


def test_ranks_that_all_answer_write_their_own_parts():
    job = interrupted(replicated())
    offer(job, 0, 1)
    assert {order.worker: order.ranks for order in orders(job)} == {0: (0,), 1: (1,)}
    assert_ends_saved(job)


def test_slow_save_of_a_step_that_has_ended_is_not_interrupted():
    job = replicated()
    job.send(STOP)
    job.begin_save(STEP + 1)
    assert not asked(job.advance_time(500))


def test_commit_right_after_the_interruption_is_saved():
    job = interrupted(replicated())
    job.write(job.begin_save(STEP + 1), STEP + 1, 0)
    offer(job, 0, step=STEP + 1)
    offer(job, 1)
    assert_ends_saved(job, STEP + 1)


@pytest.mark.parametrize("make_job", [replicated, sharded, lambda: sharded(mode="model-aware")])
def test_silent_rank_is_saved_from_its_replica_or_mirror(make_job):
    job = interrupted(make_job())
    offer(job, 0)
    assert not asked(job.advance_time(4.9))
    assert asked(job.advance_time(0.2)) == {0: (1,)}
    offer(job, 1, 0)  # the first comes too late
    assert [order.ranks for order in orders(job)] == [(0, 1)]
    assert_ends_saved(job)


def test_each_offer_extends_the_wait_for_the_others():
    job = interrupted(replicated(3))
    for worker in range(3):
        assert not asked(job.advance_time(4))
        offer(job, worker)
    assert len(orders(job)) == 3


def test_silent_rank_with_the_only_copy_is_awaited():
    job = interrupted(sharded(redundancy="off"))
    offer(job, 0)
    assert not asked(job.advance_time(100)) and not orders(job)
    assert job.log_text().count("there is no other copy of rank 1") == 1
    offer(job, 1)
    assert_ends_saved(job)


def test_one_rank_does_not_write_for_many_slow_ones():
    job = interrupted(replicated(10))
    offer(job, 0)
    assert not asked(job.advance_time(20))
    offer(job, 1)
    assert set(asked(job.advance_time(5.1))) == {0, 1}


def test_source_of_a_migration_does_not_stand_in_for_the_ranks():
    job = replicated(spares=1)
    job.send(evt.MigrationRequested(rank=1))
    job.send(evt.MigrationSourceReady(worker=1, target=2, address=""))
    job.send(evt.MigrationTargetReady(worker=2, rank=1))
    job.send(evt.MigrationSourceStopped(worker=1, generation=1))
    offer(interrupted(job), 1)
    assert set(asked(job.past)) == {0, 1, 2} and not asked(job.advance_time(20))


def test_agents_save_if_no_rank_answers():
    job = interrupted(sharded())
    assert of(SaveFromMemory, job.advance_time(5.1))
    assert_saves(job)


def test_silent_ranks_are_awaited_in_full_without_a_stop():
    job = replicated(3, max_restarts=0)
    job.die(2)
    assert asked(job.advance_time(601))
    offer(job, 0)
    assert not asked(job.advance_time(100)) and not orders(job)


def test_step_is_awaited_while_protection_is_off():
    job = replicated()
    job.send(evt.SelfCheckFailed(worker=1, check="record", reason="a socket cannot be captured"))
    interrupted(job).advance_time(100)
    assert not asked(job.past)
    assert job.log_text().count("waits for the running step, because protection is off") == 1
    job.send(evt.SelfCheckPassed(worker=1, check="record"))
    assert asked(job.advance_time(1.1))


def recovering(**config):
    job = sharded(max_restarts=9, **config)
    job.die(1)
    job.advance_time(0.5)
    wait_for_ranks(job)
    return interrupted(job)


def test_stop_does_not_wait_for_a_warm_up():
    job = recovering()
    assert asked(job.past) == {0: (1,)} and job.generation.ranks[1] in killed(job)
    offer(job, 0)
    assert_ends_saved(job)


def test_recovery_is_awaited_if_only_it_can_reach_a_shard():
    job = recovering(redundancy="off")
    assert not asked(job.past) and "rank 1 has neither a live replica nor a mirror" in job.log_text()


def test_new_controller_completes_the_stop():
    job = interrupted(replicated())
    job.machine = JobMachine.resume(job.machine.config, of(Persist, job.past))
    job.past.clear()
    job.send(evt.AgentJoined(node="node0", peer="node0:1", slots=2, workers=(0, 1)))
    assert asked(job.past) == {0: (), 1: ()}
    offer(job, 0, 1)
    assert_ends_saved(job)
