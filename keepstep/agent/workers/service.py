"""The workers' side of the agent: who may connect, what they are told, where their messages go."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from keepstep.agent.peers.service import Peers
from keepstep.agent.workers.membership import Announcements
from keepstep.agent.workers.pool import Workers
from keepstep.agent.workers.server import Link
from keepstep.core.events import (
    REPLICA_EVENTS,
    BackupMissed,
    BackupRegained,
    Event,
    FailureReported,
    FingerprintTaken,
    MigrationSourceReady,
    MigrationTargetReady,
    RecoveryPlanned,
    Resumed,
    ScriptEnded,
    ScriptFailed,
    SelfCheckFailed,
    SelfCheckPassed,
    SpareChecked,
    StateDescribed,
    StateReceived,
    UsageRejected,
    WorkerFinished,
    WorkerIdle,
    WorkerSuspected,
)
from keepstep.core.job.validation import doubt
from keepstep.core.state.launch import BEFORE_INIT
from keepstep.errors import WireError
from keepstep.wire.messages import ExitReasonReceived, Fetch, Hello, JobSpec, ReplayLogStored, Welcome

_FORWARDED = (
    WorkerIdle,
    RecoveryPlanned,
    StateReceived,
    Resumed,
    FingerprintTaken,
    BackupMissed,
    BackupRegained,
    MigrationSourceReady,
    MigrationTargetReady,
    StateDescribed,
    SelfCheckFailed,
    SelfCheckPassed,
    SpareChecked,
    WorkerFinished,
    *REPLICA_EVENTS,
)


# What speaks of a rank's state: only its player knows.
_OF_THE_OWN_RANK = (FingerprintTaken, ReplayLogStored, StateDescribed)


class Desk:
    """Serves the workers' connections. `spec` is set before the first worker is started."""

    def __init__(
        self,
        advertise: str,
        workers: Workers,
        announcements: Announcements,
        peers: Peers,
        *,
        send: Callable[[Event], None],
        greeted: Callable[[int], None],
    ) -> None:
        self.spec: JobSpec | None = None
        self._advertise = advertise
        self._workers = workers
        self._announcements = announcements
        self._peers = peers
        self._send = send
        self._greeted = greeted

    def refusal(self, hello: Hello, pid: int) -> str | None:
        """Why this peer may not speak as that worker; None when it may."""
        worker = self._workers.get(hello.worker)
        if worker is None or not worker.alive:
            return f"this node has no living worker {hello.worker}"
        if not worker.process.owns(pid):
            return f"process {pid} does not belong to worker {hello.worker}"
        if hello.role == "store":
            return self._announcements.fenced(hello.worker)
        if hello.role == "control" and worker.link is not None and worker.link.pid != pid:
            return f"worker {hello.worker} is connected already"
        return None

    def connected(self, link: Link) -> None:
        """Welcome it, and tell it what it missed."""
        worker, spec = self._workers.get(link.worker), self.spec
        assert worker is not None and spec is not None
        if worker.link is not None:
            worker.link.close()  # the same process says Hello again: its older connection is dead
        worker.link, worker.python_pid = link, link.pid
        self._greeted(link.worker)
        link.send(
            Welcome(
                job=spec.job,
                world_size=spec.world_size,
                record_bytes=spec.record_bytes,
                orphan_timeout_s=spec.orphan_timeout_s,
                advertise=self._advertise,
                record_ack_s=spec.record_ack_s,
                mode=spec.mode,
                replica_check_steps=spec.replica_check_steps,
                hang_timeout_s=spec.hang_timeout_s,
                timeouts=spec.timeouts,
                state_transport=spec.state_transport,
            )
        )
        if worker.prepare is not None and worker.before_init:
            link.send(worker.prepare)
        for message in self._announcements.greetings(link.worker):
            link.send(message)

    def received(self, link: Link, message: Any) -> None:
        """Answer a worker's message or pass it on. Raises WireError for one that no worker may send."""
        self._doubt(link.worker, message)
        if isinstance(message, WorkerIdle) and (worker := self._workers.get(link.worker)) is not None:
            worker.before_init = message.readiness == BEFORE_INIT
        match message:
            case FailureReported():
                published = max(message.published, self._workers.published())
                # While the controller is away this waits, and training stands.
                self._send(replace(message, published=published, first_evidence_s=time.monotonic()))
            case Fetch():
                self._peers.fetch(link.worker, message, link.send)
            case ReplayLogStored():
                if self._announcements.speaks_for(link.worker, message.rank):  # else it is fenced, and late
                    self._peers.journals.keep(message.rank, message.data, whole=message.whole)
            case ScriptFailed() | ScriptEnded() | UsageRejected():
                self._send(message)
                link.send(ExitReasonReceived())  # else its end could be seen before this is read
            case _ if isinstance(message, _FORWARDED):
                self._send(message)
            case _:
                raise WireError(f"{type(message).__name__} is nothing that a worker may say")

    def _doubt(self, worker: int, message: Any) -> None:
        """Raises WireError for what this worker may not say, or what cannot be true."""
        if getattr(message, "worker", worker) != worker:
            raise WireError(f"worker {worker} speaks for worker {message.worker}")
        world_size = self.spec.world_size if self.spec is not None else 0
        known = self._announcements
        # A worker hears of generations through its agent alone; before the first there is none to speak of.
        newest = (-1 if known.generation is None else known.generation) if known.certain else None
        reason = doubt(message, world_size=world_size, newest=newest)
        if reason is not None:
            raise WireError(f"{type(message).__name__} of worker {worker}: {reason}")
        if isinstance(message, _OF_THE_OWN_RANK) and not known.speaks_for(worker, message.rank):
            own = known.rank_of(worker)
            if own is not None or known.fenced(worker) is None:
                played = "no rank" if own is None else f"rank {own}"
                raise WireError(f"worker {worker} plays {played} and speaks for rank {message.rank}")

    def lied(self, worker: int, reason: str) -> None:
        """It cannot be believed any more: whoever decides will fence it."""
        self._send(WorkerSuspected(worker=worker, reason=f"it breaks the protocol: {reason}"))

    def disconnected(self, link: Link) -> None:
        """Its end is seen by the pidfd; a lost connection alone means nothing."""
        worker = self._workers.get(link.worker)
        if worker is not None and worker.link is link:
            worker.link = None

    def dying(self, worker: int, pid: int, number: int) -> None:
        """Recovery need not wait until the kernel has taken it apart; its slot has to."""
        self._workers.dying(worker, pid, number)
