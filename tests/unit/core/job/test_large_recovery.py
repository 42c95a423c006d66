"""Recoveries of a sharded transparent job in which every rank reports, restarts or fails."""

import json

import pytest

from keepstep.core import events
from keepstep.core.actions import Announce, Log, Persist
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.exit_codes import EXIT_RESTART_IN_PLACE
from tests.support.work import lines_run
from tests.unit.core.harness import Job, of
from tests.unit.core.transparent_job import wait_for_ranks


def sharded_job(ranks: int) -> Job:
    """Return a job at step 5, with eight mirrored ranks per node and a spare node."""
    config = JobConfig(world_size=ranks, spares=8, ranks_per_node=8, expects_init=False, transparent=True)
    job = Job(JobMachine(config))
    for node in range(ranks // 8 + 1):
        job.send(events.AgentJoined(node=f"n{node}", slots=8, peer=f"127.0.0.1:{node + 1}"))
    for rank in range(ranks):
        job.send(events.ModeChosen(worker=rank, mode="transparent"))
        job.send(events.WorkerIdle(worker=rank, readiness="warm"))
    job.advance_time(0.2)
    wait_for_ranks(job)
    job.send(events.Progressed(worker=0, generation=0, step=5, published=5))
    for rank in range(ranks):
        job.send(events.StateDescribed(worker=rank, rank=rank, step=2, shard=str(rank), place=str(rank)))
    for rank, node in job.machine.state.mirrors.assigned().items():
        job.send(events.MirrorChanged(worker=rank, rank=rank, node=node, covered_on=node))
    job.advance_time(0.2)
    return job


def lose_node_and_restart_all(job: Job) -> None:
    survivors = job.generation.ranks[8:]
    job.send(events.AgentLost(node="n0", reason="it is gone"))
    job.advance_time(0.2)
    for worker in survivors:
        job.die(worker, status=EXIT_RESTART_IN_PLACE)
    job.advance_time(0.2)
    wait_for_ranks(job)
    job.advance_time(0.2)
    for worker in job.generation.ranks:
        job.send(events.RecoveryAssumed(worker=worker, generation=job.generation.number, constant=("table",)))
    job.resume_all(6)
    assert job.persisted("incident_closed")[0]["restarted_in_place"] == list(survivors)


@pytest.mark.slow
def test_work_and_output_grow_linearly_with_the_ranks():
    def costs(ranks: int) -> dict[str, int]:
        job = sharded_job(ranks)
        job.past.clear()
        return {
            "lines": lines_run(lambda: lose_node_and_restart_all(job)),
            "ledger": sum(len(json.dumps(entry.body)) for entry in of(Persist, job.past)),
            "log": sum(len(line.text) for line in of(Log, job.past)),
        }

    small = costs(64)
    large = costs(512)
    assert [name for name in large if large[name] > 10 * small[name]] == []


def test_announcement_explains_only_some_of_many_replacements():
    job = sharded_job(64)
    lose_node_and_restart_all(job)
    reason = job.persisted("generation")[-1]["reason"]
    assert reason.count("takes over") == 16 and reason.endswith("56 ranks get new workers in all")


@pytest.mark.parametrize(("status", "key"), [(EXIT_RESTART_IN_PLACE, "restarted_in_place"), (-9, "victims")])
def test_restarted_controller_restores_a_long_list_from_its_notes(status, key):
    job = sharded_job(64)
    for worker in range(60):
        job.send(events.WorkerExited(worker=worker, status=status), after_s=0.0)
    assert len(job.persisted("incident_phase")[-1][key]) == 32
    restored = JobMachine.resume(job.machine.config, of(Persist, job.past)).state.incident.body()[key]
    assert len(restored) == 60 and restored == job.machine.state.incident.body()[key]


def test_announcement_locates_a_replacement_and_the_mirror_that_still_covers_it():
    job = sharded_job(16)
    rank = next(rank for rank, node in job.machine.state.mirrors.assigned().items() if node == "n2")
    job.die(rank)
    job.advance_time(0.2)
    announce = of(Announce, job.past)[-1]
    assert announce.hosts[rank] == "n2" != announce.mirrors[rank]
    assert announce.former_mirrors == {rank: "n2"}
