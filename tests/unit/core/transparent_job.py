"""Test helpers that bring a `JobMachine` into transparent mode."""

from __future__ import annotations

from keepstep.core.actions import KillWorker, Persist, StartDrill, StartWorker
from keepstep.core.events import (
    AgentJoined,
    CensusTaken,
    DrillFinished,
    ModeChosen,
    Progressed,
    StateDescribed,
    StateReceived,
    WorkerIdle,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.launch import BEFORE_INIT
from tests.unit.core.harness import Job, of


def launched(
    world_size: int = 2, spares: int = 1, max_restarts: int | None = None, slots: int = 0, **config
) -> Job:
    """Return a job whose ranks run a script that has not chosen a mode."""
    budget = {"default_restart_budget": True} if max_restarts is None else {"max_restarts": max_restarts}
    config = {"expects_init": False, "transparent": True, **budget, **config}
    job = Job(JobMachine(JobConfig(world_size=world_size, spares=spares, **config)))
    job.send(AgentJoined(node="here", slots=slots or world_size + spares))
    return job


def in_setup(**config) -> Job:
    """Return a transparent job that has announced generation 0, with its spares waiting."""
    job = launched(**config)
    for worker in range(job.machine.config.world_size):
        job.send(ModeChosen(worker=worker, mode="transparent"))
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    job.advance_time(0.001)
    wait_for_ranks(job)
    return job


def training(**config) -> Job:
    """Return a transparent job at step 5."""
    job = in_setup(**config)
    job.send(Progressed(worker=0, generation=0, step=5, published=5))
    return job


def with_shards(shards: str, **config) -> Job:
    """Return a job like `training` without mirrors. Ranks with the same letter are replicas."""
    job = training(world_size=len(shards), redundancy="off", **config)
    for rank, shard in enumerate(shards):
        job.send(StateDescribed(worker=rank, rank=rank, step=2, shard=shard, place=shard))
    return job


def killed(job: Job) -> list[int]:
    return [action.worker for action in of(KillWorker, job.past)]


def replace_killed(job: Job) -> None:
    """Let the killed workers exit, and their replacements start and receive their state."""
    for worker in job.machine.state.members.alive():
        if not worker.active:
            job.die(worker.number)
    job.advance_time(0.1)
    wait_for_ranks(job)
    for worker in job.machine.state.incident.replacements.values():
        job.send(
            StateReceived(
                worker=worker, generation=job.generation.number, transfer_s=0.1, bytes=1, sources=()
            )
        )


def wait_for_ranks(job: Job) -> None:
    """Let every worker that is starting report that it waits for a rank."""
    for worker in job.machine.state.members.starting():
        job.send(WorkerIdle(worker=worker.number, readiness=BEFORE_INIT))


def pass_census(job: Job) -> None:
    for worker in job.generation.ranks:
        job.send(CensusTaken(worker=worker, ok=True, step=3, drill_address=f"here:{worker}"))


def finish_drill(job: Job, outcome: str, detail: str = "") -> None:
    """Answer the latest `StartDrill`."""
    drill = of(StartDrill, job.past)[-1]
    job.send(
        DrillFinished(worker=drill.worker, drill=drill.drill, rank=drill.rank, outcome=outcome, detail=detail)
    )


def kill_rank(job: Job, rank: int) -> None:
    """Kill a rank's worker, and give the controller the time to react."""
    job.die(job.generation.ranks[rank])
    job.advance_time(0.1)


def starts(job: Job) -> list[tuple[int, str]]:
    """Return the slot and the bootstrap role of every worker so far."""
    return [(one.slot, one.bootstrap) for one in of(StartWorker, job.past)]


def after_controller_restart(old: Job, exited: dict[int, int] | None = None) -> Job:
    job = Job(JobMachine.resume(old.machine.config, of(Persist, old.past)))
    job.now_s = old.now_s
    members = old.machine.state.members
    alive = tuple(worker.number for worker in members.alive())
    job.send(AgentJoined(node="here", slots=members.slots["here"], workers=alive, exited=exited or {}))
    return job
