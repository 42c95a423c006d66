"""A transparent job without a live rank is saved from its agents' memory."""

import random

import pytest

from keepstep.core import events as evt
from keepstep.core.actions import CommitCheckpoint, Persist, SaveFromMemory
from keepstep.core.job.machine import JobMachine
from keepstep.core.types import Lineage
from tests.unit.core.checkpointing_job import CheckpointingJob
from tests.unit.core.harness import of
from tests.unit.core.transparent_job import killed, wait_for_ranks

STEP = 10
OLDER, COMMITTED, ATTEMPT = (Lineage(str(step), step, (0,)) for step in (STEP - 1, STEP, STEP + 1))
STOP = evt.StopRequested(signal="SIGTERM")


def sharded(ranks=2, mode="transparent", **config):
    config = {"redundancy": "mirror", "max_restarts": 0, **config}
    job = CheckpointingJob(world_size=ranks, nodes=ranks, transparent=mode == "transparent", **config).find()
    job.send(evt.ModeChosen(worker=0, mode=mode))
    job.start_ranks().train(STEP)
    for rank in range(ranks):
        job.send(evt.StateDescribed(worker=rank, rank=rank, step=2, shard=str(rank), place=str(rank)))
    job.advance_time(1)
    for rank, node in job.state.mirrors.assigned().items():
        job.send(evt.MirrorChanged(worker=rank, rank=rank, node=node, covered_on=node))
    job.advance_time(1)
    return job


def kill_all(job):
    for worker in job.generation.ranks:
        job.die(worker)
    job.advance_time(0.5)
    return job


def reply(request, lineages=(COMMITTED,), error=""):
    if request.name or error:
        return evt.MemorySaved(node=request.node, serial=request.serial, error=error)
    return evt.MemoryOffered(node=request.node, serial=request.serial, lineages=tuple(lineages))


def end_of(job):
    job.advance_time(60)
    [end] = job.persisted("end")
    return end


def assert_saves(job):
    for _ in range(2):
        for request in of(SaveFromMemory, job.past):
            job.send(reply(request))
    job.commit()
    end = end_of(job)
    assert f"step {STEP} is saved" in end["reason"] and "unsaved_steps" not in end
    assert not any(incident["steps_lost"] for incident in job.persisted("incident_closed"))


def test_each_node_saves_its_rank_if_no_worker_may_start():
    job = kill_all(sharded())
    shares = {request.node: request.sources for request in of(SaveFromMemory, job.past)}
    assert shares == {"node0": {0: 0}, "node1": {1: 1}}
    assert_saves(job)


def test_stop_does_not_wait_for_the_warm_ups():
    job = kill_all(sharded(max_restarts=9))
    wait_for_ranks(job)
    job.send(STOP)
    assert {2, 3} <= set(killed(job))
    assert_saves(job)


def test_signals_to_all_nodes_stop_a_job_without_workers():
    job = kill_all(sharded(max_restarts=9))
    for node in ("node0", "node1"):
        assert not of(SaveFromMemory, job.past)
        job.send(evt.NodeSignalled(node=node, signal="SIGTERM"))
    assert_saves(job)


def test_new_controller_repeats_the_save():
    job = kill_all(sharded())
    mirrors = {node: (rank,) for rank, node in job.state.mirrors.assigned().items()}
    job.machine = JobMachine.resume(job.machine.config, of(Persist, job.past))
    job.past.clear()
    for node, ranks in mirrors.items():
        job.send(evt.AgentJoined(node=node, peer=f"{node}:1", slots=1, mirrors=ranks))
    assert_saves(job)


@pytest.mark.parametrize("config", [{"redundancy": "off"}, {"mode": "model-aware"}])
def test_job_without_such_copies_ends_at_once(config):
    job = kill_all(sharded(**config))
    assert end_of(job)["unsaved_steps"] == STEP and not of(SaveFromMemory, job.past)


def test_mirror_of_a_rank_that_declines_is_not_saved():
    job = sharded()
    job.die(1)
    job.send(STOP)
    job.send(evt.CheckpointOffered(worker=0, step=None))
    assert end_of(job)["unsaved_steps"] == STEP and not of(SaveFromMemory, job.past)


def test_silent_node_fails_the_save():
    job = kill_all(sharded())
    job.advance_time(job.spec.timeout_s)
    assert end_of(job)["unsaved_steps"] == STEP


def interleave(seed):
    """Deliver messages late, twice or never, with write errors and a stop signal."""
    generator = random.Random(seed)
    job = kill_all(sharded(3))
    held = {
        node: {lineage for lineage in (OLDER, COMMITTED, ATTEMPT) if generator.random() < 0.75}
        for node in job.state.nodes
    }
    full_node = generator.choice([*held, *[None] * 12])
    written, replies, saved_step = {}, [STOP], 0
    while not job.persisted("end"):
        request = generator.choice(of(SaveFromMemory, job.past)[-6:])
        error = "full" if request.name and request.node == full_node else ""
        if request.name and not error:
            assert request.lineage in held[request.node]
            written.update(dict.fromkeys(request.sources, request.lineage.digest))
        replies.append(reply(request, held[request.node], error))
        job.send(generator.choice(replies))
        job.advance_time(1)
        for commit in of(CommitCheckpoint, job.past):
            assert written == dict.fromkeys(range(3), commit.lineage)
            saved_step = commit.step
            job.commit()
    best_step = max((lineage.step for lineage in set.intersection(*held.values())), default=0)
    assert saved_step == (0 if full_node else best_step), seed
    assert job.persisted("end")[0].get("unsaved_steps", 0) == max(0, STEP - saved_step), seed


@pytest.mark.slow
def test_newest_common_step_is_saved_in_any_interleaving():
    for seed in range(100):
        interleave(seed)
