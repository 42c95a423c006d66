"""Test helpers for jobs on several nodes."""

from __future__ import annotations

from keepstep.core.actions import Probe, StartWorker
from keepstep.core.events import (
    AgentJoined,
    FingerprintTaken,
    HeartbeatMissed,
    ProbeAnswered,
    Progressed,
    StateDescribed,
    WorkerIdle,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from tests.unit.core.harness import Job, of


def cluster(
    nodes: dict[str, int],
    *,
    world_size: int,
    racks: dict[str, str] | None = None,
    shards: str = "",
    **config: object,
) -> Job:
    """Return a job past setup, with these nodes and slot counts and one worker on every slot."""
    spares = sum(nodes.values()) - world_size
    job = Job(JobMachine(JobConfig(world_size=world_size, spares=spares, nodes=len(nodes), **config)))  # type: ignore[arg-type]
    for name, slots in nodes.items():
        labels = {"rack": racks[name]} if racks else {}
        job.send(AgentJoined(node=name, slots=slots, labels=labels, peer=f"{name}:7"))
    for order in of(StartWorker, job.past):
        job.send(WorkerIdle(worker=order.worker, readiness="warm"))
    job.send(Progressed(worker=job.generation.ranks[0], generation=0, step=5, published=5))
    for rank, shard in enumerate(shards):
        worker = job.generation.ranks[rank]
        job.send(FingerprintTaken(worker=worker, rank=rank, step=2, shard=shard, digest="d"))
    for spare in job.machine.state.spares():
        job.send(WorkerIdle(worker=spare.number, readiness="hot"))
    return job


def gpu_cluster(spare_slots: dict[str, int], nodes: str = "ab", **config: object) -> Job:
    """Return a job with eight GPU ranks on each of `nodes`, and spares on the other nodes."""
    job = cluster(
        dict.fromkeys(nodes, 8) | spare_slots, world_size=8 * len(nodes), ranks_per_node=8, **config
    )
    job.send(StateDescribed(worker=0, rank=0, step=2, shard="", place="", uses_gpu=True))
    return job


def place(job: Job, rank: int) -> str:
    return job.machine.state.node_of_rank(rank)


def answer(job: Job, outcome: str) -> None:
    for probe in of(Probe, job.past):
        job.send(ProbeAnswered(node=probe.node, by=probe.by, outcome=outcome))


def stay_silent(job: Job, nodes: str, seconds: float, outcome: str = "silent") -> None:
    """Let these nodes miss their heartbeats, while the others probe them with this outcome."""
    for quarter in range(round(4 * seconds)):
        for name in nodes:
            if quarter % 4 == 0:
                job.send(HeartbeatMissed(node=name, silent_s=1.0), after_s=0.0)
            if (probes := job.machine.state.nodes[name].probe_round) is not None:
                for by in sorted({*probes.asked} - {*nodes}):
                    job.send(ProbeAnswered(node=name, by=by, outcome=outcome), after_s=0.0)
        job.advance_time(0.25)
