"""A job with `--nnodes MIN:MAX` shrinks and grows."""

from __future__ import annotations

import random

import pytest

from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.accounting.guarantee import Terms, report
from keepstep.core.accounting.job_history import read_history
from keepstep.core.job.machine import JobMachine
from keepstep.core.job.protection.placement import initial_groups
from keepstep.core.state.membership import WorkerStage
from tests.unit.core.checkpointing_job import CheckpointingJob, ElasticJob, stored
from tests.unit.core.harness import of

TRANSPARENT = {"expects_init": False, "transparent": True, "default_restart_budget": True}


def training(*args, **config) -> ElasticJob:
    job = ElasticJob(*args, **config)
    job.advance_time(31)
    if job.spec:
        job.find()
    if job.config.transparent:
        job.send(evt.ModeChosen(worker=0, mode="transparent"))
    return job.start_ranks().train(10)


def lose(job, node, wait_s=31):
    job.send(evt.AgentLost(node=f"node{node}", reason="power cut"))
    job.advance_time(wait_s)


def emergency_save(job, step=10, error=""):
    for worker in sorted(job.state.checkpoints.last.emergency_save.asked.difference(job.state.gone())):
        job.send(evt.CheckpointOffered(worker=worker, step=step, lineage="l"))
    for request in of(act.RescueCheckpoint, job.last):
        for rank in request.ranks:
            job.write(request.name, step, rank, worker=request.worker, error=error)
    if not error:
        job.commit()


def reload(job, saved_size, step=10):
    job.find(stored(step, world_size=saved_size)).start_ranks().resume_all(step + 1)
    job.train(step + 5)
    return job.persisted("incident_closed")[-1]


def growing(**config) -> ElasticJob:
    job = training(joined=3, **config)
    job.join(3)
    job.advance_time(31)
    return job


def restart_controller(job):
    members = job.state.members
    job.machine = JobMachine.resume(job.config, of(act.Persist, job.past))
    job.state = job.machine.state
    for node in members.slots:
        job.join(node.removeprefix("node"), tuple(worker.number for worker in members.of_node(node)))


def guarantee(job):
    lines = [(n, 1e9 + n, entry.kind, entry.body) for n, entry in enumerate(of(act.Persist, job.past))]
    return report([read_history(lines, 1e9)], Terms(), 0, 2e9, 1e9 + 1000)


def started_sizes(job):
    return [start.world_size for start in of(act.StartWorker, job.past)]


def test_job_starts_at_once_on_all_nodes():
    assert started_sizes(ElasticJob().find()) == [4] * 4


def test_job_starts_on_fewer_nodes_after_the_wait():
    job = ElasticJob(joined=2)
    job.advance_time(29)
    job.join(2)
    assert not of(act.FindCheckpoints, job.past)
    job.advance_time(2)
    assert started_sizes(job.find()) == [3] * 3


def test_job_never_starts_below_the_minimum():
    job = ElasticJob(joined=1)
    job.advance_time(601)
    assert job.state.lifecycle.over.exit_code == 75 and "1 of 2 nodes" in job.state.lifecycle.over.reason


def test_model_aware_job_needs_a_checkpoint_directory():
    assert "--nnodes 2:4 needs --checkpoint-dir" in ElasticJob(spec=None).state.lifecycle.over.reason


def test_shrinking_costs_no_step_and_no_restart_budget():
    job = training(per_node=2, max_restarts=0)
    assert len(initial_groups(job.state)) == 8
    lose(job, 0)
    emergency_save(job)
    incident = reload(job, 8)
    assert (incident["resolution"], incident["steps_lost"], incident["bit_exact"]) == ("degraded", 0, False)
    assert len(job.generation.ranks) == len(initial_groups(job.state)) == 6
    assert not of(act.StayForCheckpoint, job.past) and not job.notes("rolled_back")
    found = guarantee(job)
    assert [(row["from"], row["to"]) for row in found["resizes"]] == [(8, 6)]
    assert (found["total"]["failures"], found["total"]["resolved"], found["at_most"]) == (1, 0, False)


def test_node_that_arrives_in_time_prevents_a_resize():
    job = training()
    lose(job, 3, 29)
    job.join(4)
    job.advance_time(60)
    job.start_ranks()
    assert job.generation.ranks == (0, 1, 2, 4) and not of(act.RescueCheckpoint, job.past)


def test_short_spare_timeout_shrinks_instead_of_ending_the_job():
    job = training(spare_timeout_s=5)
    lose(job, 3, 6)
    emergency_save(job)
    assert reload(job, 4)["resolution"] == "degraded"


def test_job_below_the_minimum_ends_like_a_fixed_one():
    job = training(3)
    lose(job, 3, 1)
    lose(job, 2, 600)
    emergency_save(job)
    assert job.state.lifecycle.over.exit_code == 75


def test_failed_emergency_save_counts_the_steps_since_the_last_checkpoint():
    job = training()
    lose(job, 3)
    emergency_save(job, error="disk full")
    assert reload(job, 4, step=6)["steps_lost"] == 4


def test_growth_is_not_a_failure():
    job = growing()
    job.save(10)
    assert reload(job, 3)["resolution"] == "grown"
    assert len(job.generation.ranks) == 4 and guarantee(job)["total"]["failures"] == 0


@pytest.mark.parametrize(
    "disturb",
    [
        lambda job, name: job.write(name, 10, 0, error="disk full"),
        lambda job, name: job.advance_time(600),
        lambda job, name: lose(job, 3, 0),
        lambda job, name: job.die(1),
        lambda job, name: (restart_controller(job), job.begin_save(10)),
    ],
    ids=["write error", "timeout", "the node leaves", "a rank dies", "new controller"],
)
def test_disturbed_growth_releases_the_ranks(disturb):
    job = growing()
    disturb(job, job.begin_save(10))
    assert {release.worker for release in of(act.ContinueTraining, job.past)} == {0, 1, 2}
    assert not of(act.KillWorker, job.past) and job.state.checkpoints.last is None


def test_wait_doubles_after_each_attempt_to_grow():
    job = growing()
    lose(job, 3, 0)
    job.join(3)
    job.advance_time(59)
    assert job.state.resize.save is None
    job.advance_time(2)
    assert job.state.resize.save is not None


def test_drained_node_does_not_make_the_job_grow():
    job = training(joined=3)
    job.join(3)
    job.send(evt.DrainRequested(node="node3", reason="repair"))
    job.advance_time(60)
    assert not of(act.SaveCheckpoint, job.past)


def refuse(job, saved_size):
    job.find(stored(10, world_size=saved_size)).start_ranks(load=False)
    job.send(
        evt.CheckpointRejected(worker=job.generation.ranks[0], name="old-10", reason="no", damaged=False)
    )


@pytest.mark.slow
def test_job_returns_to_its_size_if_the_script_refuses_a_larger_one():
    job = growing()
    job.save(10)
    refuse(job, 3)
    assert reload(job, 3)["steps_lost"] == 0
    restart_controller(job)
    job.advance_time(3600)
    assert len(job.generation.ranks) == 3 and not job.state.resize.growths_s and not guarantee(job)["resizes"]


def test_job_waits_for_nodes_if_the_script_refuses_all_smaller_sizes():
    job = training()
    lose(job, 3)
    emergency_save(job)
    refuse(job, 4)
    refuse(job, 4)
    job.advance_time(100)
    job.join(3)
    assert reload(job, 4)["steps_lost"] == 0
    assert started_sizes(job) == [4] * 4 + [3] * 3 + [2] * 2 + [4] * 4


def test_new_controller_repeats_an_emergency_save_although_a_node_has_arrived():
    job = training()
    lose(job, 3)
    restart_controller(job)
    job.join(3)
    emergency_save(job)
    assert reload(job, 4)["steps_lost"] == 0 and job.generation.fresh


def test_new_controller_completes_a_resize():
    job = training()
    lose(job, 3)
    emergency_save(job)
    restart_controller(job)
    assert reload(job, 4)["resolution"] == "degraded" and len(job.generation.ranks) == 3


def test_resume_with_another_size_is_recorded_as_inexact():
    job = CheckpointingJob().find(stored(10, world_size=3)).start_ranks()
    assert job.notes("resumed")[0]["bit_exact"] is False
    assert [(row["from"], row["to"]) for row in guarantee(job)["resizes"]] == [(3, 2)]


def test_snapshots_are_abandoned_before_a_worker_of_another_size_starts():
    job = training(**TRANSPARENT)
    lose(job, 3)
    emergency_save(job)
    job.find(stored(10, world_size=4, mode="transparent")).start_ranks()
    assert of(act.FindCheckpoints, job.past)[-1].abandon and 3 not in started_sizes(job)
    job.find().start_ranks()
    assert (len(job.generation.ranks), job.generation.checkpoint, job.state.checkpoints.saved_step) == (
        3,
        "",
        0,
    )


@pytest.mark.parametrize(("counts", "lost"), [((), 10), ((100, 107), 3), ((100, 0), 110)])
def test_unmodified_script_loses_the_steps_that_its_optimizer_lacks(counts, lost):
    job = training(spec=None, **TRANSPARENT)
    if counts:
        job.send(evt.PriorUpdatesCounted(worker=0, updates=counts[0]))
    lose(job, 3)
    job.start_ranks()
    if counts:
        job.send(evt.PriorUpdatesCounted(worker=job.generation.ranks[0], updates=counts[1]))
    job.resume_all(1)
    assert (guarantee(job)["steps_lost"], guarantee(job)["at_most"]) == (lost, True)


def serve(job, step):
    """Do one thing that the controller waits for, as healthy agents and workers would."""
    state, checkpoints = job.state, job.state.checkpoints
    if checkpoints.search:
        saves = of(act.CommitCheckpoint, job.past)[-1:]
        job.find(*(stored(save.step, world_size=save.world_size) for save in saves))
    elif checkpoints.last and checkpoints.last.emergency_save:
        emergency_save(job, step)
    elif state.members.starting() or any(w.stage is WorkerStage.ENDING for w in state.members.alive()):
        job.start_ranks()
    elif not state.lifecycle.restarting and not state.gone():
        job.resume_all(step)
        job.train(step)
        if checkpoints.request:
            job.save(step)


@pytest.mark.parametrize("seed", range(5))
def test_job_ends_up_on_all_nodes_after_they_have_flapped(seed):
    rng, job = random.Random(seed), training(per_node=3, spares=2, max_restarts=999, spare_timeout_s=1e5)
    for turn in range(80):
        node, choice = rng.randrange(5), rng.random() if turn < 60 else 1
        if choice < 0.3 and f"node{node}" not in job.state.members.slots:
            job.join(node)
        elif choice < 0.25:
            lose(job, node, 0)
        elif choice < 0.33:
            restart_controller(job)
        elif turn == 60:
            for missing in [n for n in range(4) if f"node{n}" not in job.state.members.slots]:
                job.join(missing)
        else:
            serve(job, 20 + 5 * turn)
        job.advance_time(rng.choice([0, 1, 35]) if turn < 60 else 100)
        assert job.machine.snapshot(2)["exit_code"] is None and job.machine.replicas(), job.log_text()
    sizes = {start.worker: start.world_size for start in of(act.StartWorker, job.past)}
    assert all(sizes[worker] == len(g.ranks) for g in job.state.generations for worker in g.ranks)
    assert len(job.generation.ranks) == 12 and job.state.incident is None, job.log_text()
