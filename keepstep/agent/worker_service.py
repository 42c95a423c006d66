"""Admits this node's workers, validates their messages and routes them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from keepstep import clock
from keepstep.agent.peers.service import PeerService
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.pool import NodeWorkers
from keepstep.agent.workers.server import WorkerConnection
from keepstep.core.events import (
    Event,
    FailureReported,
    FingerprintTaken,
    StateDescribed,
    WorkerIdle,
    WorkerSuspected,
)
from keepstep.core.job.validation import why_report_is_impossible
from keepstep.core.launch import BEFORE_INIT
from keepstep.core.message import ExitReason, WorkerEvent
from keepstep.errors import WireError
from keepstep.wire.messages import (
    ExitReasonReceived,
    Fetch,
    Fetched,
    Hello,
    InputsHeld,
    JobSpec,
    PrestartSuccessor,
    ReplayLogStored,
    Welcome,
)

# Messages about a rank's state, which only the rank's worker may send.
_RANK_STATE_MESSAGES = (FingerprintTaken, InputsHeld, ReplayLogStored, StateDescribed)


class WorkerService:
    """Serves the workers' connections. `spec` is set before the first worker is started."""

    def __init__(
        self,
        advertise: str,
        workers: NodeWorkers,
        announcements: AnnouncedMembership,
        peers: PeerService,
        *,
        send: Callable[[Event], None],
        on_hello: Callable[[int], None],
        keep_inputs: Callable[[InputsHeld], None],
        workers_outlive_agent: bool = False,
    ) -> None:
        self.spec: JobSpec | None = None
        self._advertise = advertise
        self._workers = workers
        self._announcements = announcements
        self._peers = peers
        self._send = send
        self._on_hello = on_hello
        self._keep_inputs = keep_inputs
        self._workers_outlive_agent = workers_outlive_agent

    async def wait_for_start(self, worker: int) -> None:
        """Return once a worker that is being started is known."""
        await self._workers.wait_for_start(worker)

    def rejection_reason(self, hello: Hello, pid: int) -> str | None:
        """Return the reason why this process may not connect as that worker, or None to accept it."""
        worker = self._workers.get(hello.worker)
        if worker is None or not worker.alive:
            return f"this node has no live worker {hello.worker}"
        if not worker.process.owns(pid):
            return f"process {pid} does not belong to worker {hello.worker}"
        if hello.role == "store":
            return self._announcements.why_fenced(hello.worker)
        if hello.role == "control" and worker.link is not None and worker.link.pid != pid:
            return f"worker {hello.worker} is already connected"
        return None

    def segment_descriptor(self, path: str) -> int | None:
        """Return the descriptor of the segment that was created at `path`, if its worker is still known."""
        return next(
            (worker.segment.fileno() for worker in self._workers if worker.segment.path == path), None
        )

    def connected(self, link: WorkerConnection) -> None:
        """Send Welcome, followed by the messages that the worker missed."""
        worker, spec = self._workers.get(link.worker), self.spec
        assert worker is not None and spec is not None
        if worker.link is not None:
            worker.link.close()  # the same process reconnected, so its old connection is dead
        worker.link, worker.python_pid = link, link.pid
        self._on_hello(link.worker)
        link.send(
            Welcome(
                job=spec.job,
                world_size=worker.world_size or spec.world_size,
                orphan_timeout_s=spec.orphan_timeout_s,
                advertise=self._advertise,
                outlives_agent=self._workers_outlive_agent,
                **spec.worker_settings(),
            )
        )
        if self._announcements.gpus is not None:  # before any message that gives the worker a rank
            link.send(self._announcements.gpus)
        if worker.prepare is not None and worker.before_init:
            link.send(worker.prepare)
        for message in self._announcements.missed_messages(link.worker):
            link.send(message)

    def received(self, link: WorkerConnection, message: Any) -> None:
        """Reply to a worker's message or forward it. Raises WireError if a worker may not send it."""
        self._validate(link.worker, message)
        if isinstance(message, WorkerIdle) and (worker := self._workers.get(link.worker)) is not None:
            worker.before_init = message.readiness == BEFORE_INIT
        match message:
            case FailureReported():
                published = max(message.published, self._workers.published())
                # While the controller is unreachable, this report stays queued and training stalls.
                self._send(replace(message, published=published, first_evidence_s=clock.running_s()))
            case Fetch():
                self._peers.fetch(link.worker, message, link.send)
            case PrestartSuccessor():
                assert self.spec is not None
                self._workers.prestart_successor(link.worker, self.spec, message.memory_bytes)
            case ReplayLogStored():
                # Else it is a late message from a fenced worker.
                if self._announcements.may_report_for(link.worker, message.rank):
                    self._peers.replay_logs.keep(message.rank, message.data, whole=message.whole)
            case InputsHeld():
                # A fenced worker's late message must not release the files of its replacement.
                if self._announcements.why_fenced(link.worker) is None:
                    self._keep_inputs(message)
            case ExitReason():
                self._send(message)
                link.send(ExitReasonReceived())  # otherwise the exit could be reported before its reason
            case WorkerEvent():
                self._send(message)
            case _:
                raise WireError(f"{type(message).__name__} is not a valid message from a worker")

    def fetch(self, request: Fetch, answer: Callable[[Fetched], None]) -> None:
        """Make a lookup for a process that is not a connected worker."""
        self._peers.fetch(-1, request, answer)

    def _validate(self, worker: int, message: Any) -> None:
        """Raise WireError if the message is implausible or this worker may not send it."""
        if getattr(message, "worker", worker) != worker:
            raise WireError(f"worker {worker} sent a message as worker {message.worker}")
        world_size = self.spec.world_size if self.spec is not None else 0
        membership = self._announcements
        # A worker learns generations only from its agent, so it cannot know a newer one (-1: none yet).
        newest = (
            (-1 if membership.generation is None else membership.generation) if membership.certain else None
        )
        reason = why_report_is_impossible(message, world_size=world_size, newest=newest)
        if reason is not None:
            raise WireError(f"{type(message).__name__} of worker {worker}: {reason}")
        if isinstance(message, _RANK_STATE_MESSAGES) and not membership.may_report_for(worker, message.rank):
            own = membership.rank_of(worker)
            if own is not None or membership.why_fenced(worker) is None:
                actual = "no rank" if own is None else f"rank {own}"
                raise WireError(f"worker {worker} runs {actual} but sent a message for rank {message.rank}")

    def protocol_violated(self, worker: int, reason: str) -> None:
        """Report a worker that violated the protocol, so that the controller fences it."""
        self._send(WorkerSuspected(worker=worker, reason=f"protocol violation: {reason}"))

    def disconnected(self, link: WorkerConnection) -> None:
        """Forget the connection. This does not imply an exit, which is detected through the pidfd."""
        worker = self._workers.get(link.worker)
        if worker is not None and worker.link is link:
            worker.link = None

    def dying(self, worker: int, pid: int, number: int) -> None:
        """Report the exit early. Recovery can start before the kernel has freed the process, but its slot
        stays taken.
        """
        self._workers.dying(worker, pid, number)
