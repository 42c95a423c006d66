"""Initial rank placement follows node ranks and `ranks_per_node`, and avoids spare-only nodes."""

from __future__ import annotations

import itertools

import pytest

from keepstep.core.actions import Announce, StartWorker
from keepstep.core.events import AgentJoined, WorkerIdle
from keepstep.core.job.machine import JobConfig, JobMachine
from tests.unit.core.harness import Job, of

SPARE = {"keepstep": "spare", "node_rank": "2"}
NODES = {
    # The alphabetical order differs from the node ranks.
    "zeus": AgentJoined(node="zeus", slots=3, labels={"node_rank": "0"}),
    "apollo": AgentJoined(node="apollo", slots=3, labels={"node_rank": "1"}),
    "spare": AgentJoined(node="spare", slots=3, labels=SPARE),
}


@pytest.mark.parametrize("order", list(itertools.permutations(NODES)))
def test_ranks_follow_node_ranks_in_any_join_order(order: tuple[str, ...]) -> None:
    job = Job(JobMachine(JobConfig(world_size=4, spares=3, nodes=2, ranks_per_node=2)))
    for name in order:
        job.send(NODES[name])
    places = {one.worker: (one.node, one.slot) for one in of(StartWorker, job.past)}
    for worker in places:
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    job.advance_time(1.0)
    assert len(of(Announce, job.past)) == 1
    ranks = [places[worker] for worker in job.generation.ranks]
    assert ranks == [("zeus", 0), ("zeus", 1), ("apollo", 0), ("apollo", 1)]


def test_a_spare_node_does_not_count_as_one_of_the_jobs_nodes() -> None:
    job = Job(JobMachine(JobConfig(world_size=2, spares=1, nodes=2, ranks_per_node=1)))
    job.send(NODES["zeus"])
    job.send(NODES["spare"])
    assert not of(StartWorker, job.past)
    job.send(NODES["apollo"])
    assert {one.node for one in of(StartWorker, job.past)} >= {"zeus", "apollo"}
