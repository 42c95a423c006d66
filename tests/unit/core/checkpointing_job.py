"""Test helpers that play the agent and the ranks of a `JobMachine` that saves checkpoints."""

from __future__ import annotations

from keepstep.core.actions import CommitCheckpoint, FindCheckpoints, SaveCheckpoint
from keepstep.core.checkpoints.types import CheckpointSpec, StoredCheckpoint
from keepstep.core.events import (
    AgentJoined,
    CheckpointCommitted,
    CheckpointRestored,
    CheckpointsFound,
    CheckpointStarted,
    CheckpointWritten,
    NodeProgressed,
    WorkerIdle,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.state.membership import WorkerStage
from tests.unit.core.harness import Job, of

SPEC = CheckpointSpec(directory="/shared/checkpoints", run="abc", every_s=100.0)


def stored(step, *, world_size=2, mode="model-aware", **facts):
    return StoredCheckpoint(name=f"old-{step}", step=step, world_size=world_size, mode=mode, **facts)


class CheckpointingJob(Job):
    """A job whose agents have joined. With several `nodes`, each has one slot."""

    def __init__(self, spec=SPEC, *, world_size=2, spares=0, nodes=1, **config):
        ranked = min(nodes, world_size)
        super().__init__(
            JobMachine(
                JobConfig(world_size=world_size, spares=spares, nodes=ranked, checkpoints=spec, **config)
            )
        )
        self.spec, self.state = spec, self.machine.state
        for node in range(nodes):
            self.send(
                AgentJoined(
                    node=f"node{node}", peer=f"node{node}:1", slots=world_size + spares if nodes == 1 else 1
                )
            )

    def find(self, *checkpoints, progress=None, error=""):
        request = of(FindCheckpoints, self.past)[-1]
        self.send(
            CheckpointsFound(
                node=request.node,
                serial=request.serial,
                checkpoints=checkpoints,
                progress=progress,
                error=error,
            )
        )
        return self

    def start_ranks(self, *, load=True):
        for worker in self.state.members.alive():
            if worker.stage is WorkerStage.ENDING:
                self.die(worker.number)
        for worker in self.state.members.starting():
            self.send(WorkerIdle(worker=worker.number, readiness="warm"))
        if load and self.generation.checkpoint:
            for worker in self.generation.ranks:
                self.send(CheckpointRestored(worker=worker, step=self.generation.start_step))
        return self

    def train(self, step):
        steps = dict.fromkeys(self.generation.ranks, step)
        self.send(
            NodeProgressed(node="node0", generation=self.generation.number, published=step, steps=steps)
        )
        return self

    def begin_save(self, step):
        request, name = of(SaveCheckpoint, self.past)[-1], self.spec.name(step, self.generation.number)
        self.send(
            CheckpointStarted(
                worker=request.worker, name=name, step=step, stop=request.stop, grows=request.grows
            )
        )
        return name

    def write(self, name, step, rank, *, worker=None, lineage="l", **facts):
        worker = self.generation.ranks[rank] if worker is None else worker
        return self.send(
            CheckpointWritten(worker=worker, name=name, rank=rank, step=step, lineage=lineage, **facts)
        )

    def commit(self, error="", **facts):
        request = of(CommitCheckpoint, self.past)[-1]
        return self.send(CheckpointCommitted(node=request.node, name=request.name, error=error, **facts))

    def save(self, step, **facts):
        name = self.begin_save(step)
        for rank in range(len(self.generation.ranks)):
            self.write(name, step, rank, **facts)
        self.commit()
        return name

    def notes(self, event):
        return [
            note
            for note in self.persisted("note")
            if note["about"] == "checkpoint" and note["event"] == event
        ]


def training(*args, **config) -> CheckpointingJob:
    """Return a job that started with an empty directory and has committed 10 steps."""
    return CheckpointingJob(*args, **config).find().start_ranks().train(10)


class ElasticJob(CheckpointingJob):
    """A job with `--nnodes least:most`, of whose nodes `joined` have joined."""

    def __init__(self, least=2, most=4, *, joined=None, per_node=1, spec=SPEC, **config):
        sizes = {"world_size": most * per_node, "nodes": most, "min_nodes": least, "ranks_per_node": per_node}
        self.config = JobConfig(**sizes, checkpoints=spec, **config)
        Job.__init__(self, JobMachine(self.config))
        self.spec, self.state = spec, self.machine.state
        for node in range(most if joined is None else joined):
            self.join(node)

    def join(self, node, workers=()):
        slots = self.config.ranks_per_node
        self.send(AgentJoined(node=f"node{node}", peer=f"node{node}:1", slots=slots, workers=workers))
