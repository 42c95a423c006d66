"""Test helpers that drive a `JobMachine` with a fake clock and collect its actions."""

from __future__ import annotations

from typing import TypeVar

from keepstep.core.actions import Action, Announce, Log, Persist
from keepstep.core.events import (
    AgentJoined,
    Event,
    FailureReported,
    Progressed,
    RecoveryPlanned,
    Resumed,
    Ticked,
    WorkerExited,
    WorkerIdle,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.types import Generation

A = TypeVar("A", bound=Action)


class Job:
    """A `JobMachine` with a fake clock and a record of its actions."""

    def __init__(self, machine: JobMachine) -> None:
        self.machine = machine
        self.now_s = 100.0
        self.past: list[Action] = []
        self.last: list[Action] = []

    def send(self, event: Event, after_s: float = 0.001) -> list[Action]:
        self.now_s += after_s
        self.last = self.machine.step(event, self.now_s)
        self.past += self.last
        return self.last

    def advance_time(self, seconds: float) -> list[Action]:
        """Send every tick that is due within `seconds`, and return the resulting actions."""
        until_s, actions = self.now_s + seconds, []
        for _ in range(10_000):
            due_s = self.machine.next_deadline_s(self.now_s)
            if due_s is None or due_s > until_s:
                self.now_s = until_s
                return actions
            actions += self.send(Ticked(), max(0.0, due_s - self.now_s))
        raise AssertionError(f"the machine requests ticks forever: {self.machine.snapshot()}")

    @property
    def generation(self) -> Generation:
        assert self.machine.state.newest is not None
        return self.machine.state.newest

    def log_text(self) -> str:
        return "\n".join(action.text for action in self.past if isinstance(action, Log))

    def persisted(self, kind: str) -> list[dict]:
        return [dict(a.body) for a in self.past if isinstance(a, Persist) and a.kind == kind]

    def die(self, worker: int, status: int = -9, **more) -> list[Action]:
        return self.send(WorkerExited(worker=worker, status=status, **more))

    def resume_all(self, step: int) -> None:
        for worker in self.generation.ranks:
            self.send(Resumed(worker=worker, generation=self.generation.number, step=step))


def of(kind: type[A], actions: list[Action]) -> list[A]:
    return [action for action in actions if isinstance(action, kind)]


def started(world_size: int = 3, spares: int = 1, slots: int | None = None, **config) -> Job:
    """Return a single-node job that has just announced generation 0."""
    job = Job(JobMachine(JobConfig(world_size=world_size, spares=spares, **config)))
    job.send(AgentJoined(node="here", slots=world_size + spares if slots is None else slots))
    for worker in range(world_size + spares):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    assert len(of(Announce, job.past)) == 1
    return job


def training(published: int = 5, **config) -> Job:
    """Return a job like `started`, but past setup."""
    job = started(**config)
    job.send(Progressed(worker=0, generation=0, step=published, published=published))
    return job


def report_failure(job: Job, worker: int, generation: int | None = None, **more):
    number = job.generation.number if generation is None else generation
    return job.send(FailureReported(worker=worker, generation=number, reason="connection closed", **more))


def report_plan(job: Job, worker: int, target: int | None, course: str = "keep", **more):
    return job.send(
        RecoveryPlanned(
            worker=worker,
            generation=job.generation.number,
            target=target,
            course=course,
            reason="as voted",
            connect_s=0.02,
            vote_s=0.01,
            **more,
        )
    )
