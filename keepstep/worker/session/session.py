"""A worker's session: the driver of its protocol state machine.

Two threads use it. The listener thread delivers announcements and performs urgent actions, such as aborting
the old groups. The training thread performs all blocking actions. One lock guards the state machine.

The session does not import its users: each mode extends it, builds them and subscribes them to messages.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable
from typing import Any, NoReturn, TypeVar

import torch

from keepstep import clock
from keepstep.core.actions import (
    Announce,
    AssignGpus,
    InterruptStep,
    Prepare,
    Release,
    SetProtected,
    StandBy,
)
from keepstep.core.events import FailureReported, StorageFailed
from keepstep.core.types import Generation, Lineage
from keepstep.core.worker.events import (
    AbortGroups,
    ApplyUpdate,
    CollectiveFailed,
    Connect,
    EnterBarrier,
    Interrupted,
    Leave,
    PlanAnnounced,
    Publish,
    ReportFailure,
    ServeState,
    WorkerAction,
    WorkerMachineEvent,
)
from keepstep.core.worker.machine import WorkerMachine, WorkerPhase
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_FENCED, EXIT_ORPHANED, EXIT_PEER_LOST, EXIT_STRANDED, EXIT_WARMUP_FAILED
from keepstep.wire.memory.flight_recorder import FlightRecorder, flight_recorder_path
from keepstep.wire.memory.shared_memory import Phase, WorkerSegment
from keepstep.wire.messages import Fenced
from keepstep.wire.transport.tls import TlsFiles
from keepstep.worker.backup.client import BackupClient
from keepstep.worker.groups.barriers import LocalBarrier
from keepstep.worker.groups.gloo import GlooFabric
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.groups.status import GroupStatus
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.mirror.transport.client import MirrorClient
from keepstep.worker.process.connections.agent_client import AgentClient, Identity
from keepstep.worker.process.connections.peer_client import PeerDirectory
from keepstep.worker.process.cuda_graphs import is_capturing, tolerate_graph_capture
from keepstep.worker.process.errors.error_classifier import shorten_error
from keepstep.worker.process.errors.error_origin import at_script_line
from keepstep.worker.process.errors.storage_errors import storage_error
from keepstep.worker.process.output import print_own
from keepstep.worker.process.script_hold import hold_script
from keepstep.worker.process.standstill import sampler
from keepstep.worker.session.checkpoint_control import CheckpointControl
from keepstep.worker.session.checks import LAST_REJECTED_STEP, Checks
from keepstep.worker.session.inexact import InexactReasons

Message = TypeVar("Message")

RESTART_TIMEOUT_S = 600.0
FAILURE_REPORT_REPEAT_S = 5.0
_EXIT_LOCK_S = 0.25  # the lock's owner may itself be waiting to exit
AWAITING = frozenset({WorkerPhase.WAIT, WorkerPhase.LOAD})


def _make_flight_recorder(identity: Identity) -> FlightRecorder | None:
    """Create the flight recorder, or return None: full shared memory must not stop training."""
    try:
        return FlightRecorder.create(flight_recorder_path(identity.segment_path), identity.worker)
    except OSError:
        return None


def _is_capturing_on(device: torch.device) -> bool:
    """Return whether this thread is capturing a CUDA graph, which a query of the device would invalidate."""
    try:
        with torch.cuda.device(device):
            return is_capturing()
    except RuntimeError:  # the GPU has failed, which the caller's query reports
        return False


class Released(BaseException):
    """Raised in a waiting worker when all ranks have finished."""


class Session:
    """State shared by a worker's components: state machine, groups, shared memory and agent connection."""

    def __init__(self, identity: Identity) -> None:
        self.identity = identity
        self._mutex = threading.RLock()
        self.lock = threading.Condition(self._mutex)
        self.exiting = threading.RLock()  # the first thread that ends the process keeps it
        self.machine = WorkerMachine(identity.worker)
        self.todo: deque[WorkerAction] = deque()
        self.serving: ServeState | None = None
        self.announced: Generation | None = None
        self.setup_began_s = clock.running_s()  # when it stopped waiting for a rank
        self.joined = False
        self.standby: StandBy | None = None
        self.prepare: Prepare | None = None  # a pending migration with this worker as its target
        self.plan: Generation | None = None  # a planned generation that includes this spare
        self.released = False
        self._abort_requested = False
        self.is_past_barriers = False
        self.warming_up = False
        self.retries_exceptions = True  # False in code that a replacement would not or could not repeat
        self.device_type = "cpu"
        self.longest_group_timeout_s: float | None = None  # None: the script has set none
        self.fixed_nccl_setup_s: float | None = None  # the user's timeout for a communicator's setup
        # In transparent mode, the script's GPU. It has no index until the script has shown which one that is.
        self.gpu: torch.device | None = None
        self.on_device_error: Callable[[Exception], None] = lambda error: None  # this GPU is unusable
        self.on_announce: Callable[[], None] = lambda: None  # runs on the listener thread
        self.on_abort: list[Callable[[], None]] = []  # unblock other waits of the training thread
        self._subscribers: dict[type, Callable[[Any], None]] = {}
        self.fabric: GlooFabric | None = None
        self.store: AgentStore | None = None
        self.local_barrier: LocalBarrier | None = None  # only if all ranks are on this node
        self.retired_stores: list[AgentStore] = []
        self.copying = threading.Event()  # set to cancel state transfers
        self.inexact = InexactReasons()
        self.segment = WorkerSegment.open(identity.segment_path, identity.open_segment)
        tls = TlsFiles.from_environment()
        self.directory = PeerDirectory(identity, None if tls is None else tls.client())
        self.link = self._connect_to_agent()
        self.backup = BackupClient(
            self,
            self.segment,
            self.link.welcome.record_ack_s,
            lambda route, own: self.directory.dial(route, "keep", own),
            self.link.send,
        )
        self.mirrors = MirrorClient(
            self.directory.dial_mirror,
            lambda rank, replicas: self.link.fetch("mirror", rank, replicas=replicas).data,
            self.log,
            identity.request_file,
        )
        self.groups = self._make_groups()
        self.groups.on_failure = self._on_collective_failure
        self.groups.segment = self.segment
        self.groups.flight_recorder = _make_flight_recorder(identity)
        self.groups.observing = self.link.welcome.mode == "observe"
        self.checks = Checks(identity.worker, self.link.send, self.log)
        self.checks.on_disabled = self._stop_masking_failures
        self.checks.before_report = self.check_device
        self.job_protected = True  # as the controller last reported
        self.checkpoints = CheckpointControl(
            self, self.link.welcome.checkpoints, self.link.send, self.groups.abort
        )

    def _connect_to_agent(self) -> AgentClient:
        return AgentClient(self.identity, self._on_message, self._orphaned, lambda: self.segment.step)

    def _make_groups(self) -> GroupStatus:
        return GroupStatus(self.world_size)

    def subscribe(self, kind: type[Message], handler: Callable[[Message], None]) -> None:
        """Pass messages of type `kind` to `handler`, on the listener thread. Call before `start`."""
        self._subscribers[kind] = handler

    def start(self) -> None:
        """Start receiving messages from the agent."""
        clock.watch_in_thread()
        self.checkpoints.start()
        self.link.start()

    # ---- properties -----------------------------------------------------------------------------

    @property
    def worker(self) -> int:
        return self.identity.worker

    @property
    def world_size(self) -> int:
        return self.link.welcome.world_size

    @property
    def generation_number(self) -> int:
        generation = self.machine.generation
        return -1 if generation is None else generation.number

    @property
    def rank(self) -> int | None:
        """This worker's rank in its current generation, or None for a spare."""
        generation = self.machine.generation
        return None if generation is None else generation.rank_of(self.worker)

    @property
    def live(self) -> bool:
        """Whether this process runs a rank. False during a warm-up."""
        return self.joined and not self.warming_up

    @property
    def next_lineage(self) -> Lineage:
        """The lineage after the current step's update is applied."""
        return self.machine.next_lineage

    @property
    def interrupted(self) -> bool:
        """Whether the groups have failed or were aborted, which ends any wait at the commit barrier."""
        return self.groups.aborted

    @property
    def needs_recovery(self) -> bool:
        """Whether the training thread must run a recovery before anything else."""
        return self.groups.aborted or bool(self.todo)

    @property
    def is_changing_generation(self) -> bool:
        """Whether a recovery, a migration's switch or the job's end has begun. Each may close the store."""
        return self.groups.aborted or self.released or self.machine.phase is WorkerPhase.CONNECT

    def describe(self) -> str:
        """Return this worker's identity and position, for log lines and errors."""
        if self.machine.generation is None:  # it is starting, idle or warming up
            return f"job {self.identity.job}, worker {self.worker}"
        member = f"job {self.identity.job}, rank {self.rank}, worker {self.worker}, generation {self.generation_number}"
        # A replacement learns the step from the state that it restores.
        is_step_known = self.machine.step_count or self.machine.generation.fresh
        return f"{member}, step {self.machine.step_count}" if is_step_known else member

    def log(self, text: str) -> None:
        """Write one line to this worker's log."""
        print_own(f"keepstep [{self.describe()}]: {text}")

    def log_exception(self, heading: str = "") -> None:
        """Log the traceback of an unexpected exception that the caller is handling. Exit instead if the GPU is broken.

        A broken GPU fails every CUDA call of every thread, and is reported as the script's error.
        """
        self.check_device()
        self.log(f"{heading}\n{traceback.format_exc()}".lstrip())

    # ---- unsupported scripts --------------------------------------------------------------------

    def unsupported(self, reason: str) -> None:
        """Turn protection off because of what the script is doing.

        Raises:
            UsageError: Instead, in a spare or in the first steps.
        """
        if self.checks.disabled:
            return
        if not self.live or self.machine.step_count <= LAST_REJECTED_STEP:
            raise UsageError(reason)
        self.disable_protection(reason)

    def disable_protection(self, reason: str) -> None:
        """Turn protection off for the rest of the job, naming the script's current line."""
        self.checks.disable(at_script_line(reason), self.machine.step_count)

    def check_device(self) -> None:
        """Exit if the GPU is broken. Call before reporting a loss of protection, which would prevent its replacement."""
        fabric = self.fabric
        if not isinstance(fabric, NcclFabric) or fabric.device.index is None or self.groups.forked:
            return
        if torch.cuda.is_initialized() and not _is_capturing_on(fabric.device):
            tolerate_graph_capture()
            fabric.check_device()

    def _stop_masking_failures(self) -> None:
        """No step will be retried, so a failed collective must raise instead of returning placeholder values."""
        self.groups.observing = True

    def _is_recovering(self) -> bool:
        generation = self.machine.next_generation or self.machine.generation
        return generation is not None and not generation.planned

    # ---- state machine --------------------------------------------------------------------------

    def dispatch(self, event: WorkerMachineEvent) -> list[WorkerAction]:
        """Pass `event` to the state machine. Run urgent actions now, and queue the rest for the training
        thread.
        """
        with self._mutex:  # faster than the condition's `with`; this runs three times per step
            actions = self.machine.step(event)
            for action in actions:
                if type(action) is not EnterBarrier:  # the commit barrier reads it from the return value
                    self._handle_action(action)
            if self.todo:
                self.lock.notify_all()
        return actions

    def _handle_action(self, action: WorkerAction) -> None:
        match action:
            case ApplyUpdate(roll=False):
                pass  # the commit barrier reads it from the return value
            case Publish(step=step):
                self.segment.published = step
            case AbortGroups() | Connect() if self.checks.disabled and self._is_recovering():
                # The controller started this recovery before it learned that protection is off.
                self.terminate("protection is off: this rank cannot recover", status=EXIT_PEER_LOST)
            case AbortGroups():
                self.abort(f"generation {self._newest_number()} was announced")
            case ReportFailure(generation=generation, reason=reason):
                self._report_failure(generation, reason)
            case Leave(reason=reason):
                self.terminate(reason)
            case ServeState() if self.machine.phase is WorkerPhase.DONOR:
                self.todo.append(action)  # a donor runs no steps, so it offers its state at once
            case ServeState():
                self.serving = action  # offered at the next step boundary
            case Connect():
                self.serving = None
                self.todo.clear()  # pending actions belong to an older generation
                self.todo.append(action)
            case _:
                self.todo.append(action)

    def _report_failure(self, generation: int, reason: str) -> None:
        self.link.send(
            FailureReported(
                worker=self.worker,
                generation=generation,
                reason=reason,
                step=self.machine.step_count,
                published=self.segment.published,
            )
        )

    def _on_collective_failure(self, reason: str) -> None:
        reason = shorten_error(reason)
        if self.groups.observing:
            self._report_failure(self.generation_number, reason)  # without waiting: no generation will follow
        else:
            self.dispatch(CollectiveFailed(reason=reason))

    def _newest_number(self) -> int:
        newest = self.machine.next_generation or self.machine.generation
        return -1 if newest is None else newest.number

    def abort(self, reason: str) -> None:
        """Abort the groups and unblock threads in a collective, the commit barrier, the store or a transfer."""
        self.groups.abort(reason, report=False)
        self.copying.set()
        if self.fabric is not None:
            self.fabric.abort()
        if self.store is not None:
            self.store.abort()
        self.backup.interrupt()
        for callback in self.on_abort:
            callback()

    def next_action(self) -> WorkerAction:
        """Block until the next action is queued. Raises Released. The orphan timeout bounds the wait."""
        repeat_s = time.monotonic() + FAILURE_REPORT_REPEAT_S
        while True:
            self.checkpoints.serve_emergency_save()
            with self.lock:
                if self.released:
                    raise Released
                if self.todo and not self._is_abandoned:
                    return self.todo.popleft()
                if not self.checkpoints.emergency_save_due:
                    self.lock.wait(1.0)
                if time.monotonic() > repeat_s and self.machine.phase in AWAITING:
                    # Repeat the failure report, which may have been lost in a controller failure.
                    repeat_s = time.monotonic() + FAILURE_REPORT_REPEAT_S
                    self.dispatch(CollectiveFailed(reason="still waiting for a generation"))

    def is_current(self, generation: Generation) -> bool:
        """Return whether `generation` is still the latest, and in use. Hold the lock to act on the result."""
        is_latest = self.generation_number == generation.number and self.machine.next_generation is None
        return is_latest and not self._is_abandoned

    @property
    def _is_abandoned(self) -> bool:
        return 0 <= self.generation_number <= self.checkpoints.abandoned_generation

    # ---- incoming messages ----------------------------------------------------------------------

    def _on_message(self, message: Any) -> None:
        match message:
            case Announce(generation=generation, ahead=ahead):
                if message.workload.state_bytes and not self.segment.workload.state_bytes:
                    # This worker has yet to make its two updates.
                    self.segment.workload = self.segment.workload.merged(message.workload)
                self.directory.note(message)
                self.backup.set_routes(self.directory.backups)
                self._on_plan(generation) if ahead else self._on_announce(generation)
                self.on_announce()
            case SetProtected(protected=protected):
                self.job_protected = protected
            case AssignGpus():
                pass  # a worker orders its devices before it has a session
            case Prepare():
                with self.lock:
                    self.prepare = message
                    self.lock.notify_all()
            case StandBy():
                with self.lock:
                    self.standby = message
                    self.lock.notify_all()
            case Release(abort=abort):
                with self.lock:
                    self.released = True
                    self._abort_requested |= abort
                    self._abort_if_released()
                    self.lock.notify_all()
            case InterruptStep(reason=reason):
                self._interrupt_step(reason)
            case Fenced(reason=reason):
                self.terminate(reason)
            case _ if type(message) in self._subscribers:
                self._subscribers[type(message)](message)
            case _:
                self.log(f"ignoring an unexpected message: {type(message).__name__}")

    def _interrupt_step(self, reason: str) -> None:
        """Fail the current generation as a lost connection would, so that this rank reports it and waits."""
        with self.lock:
            if not self.joined or self.groups.warming_up or self.groups.observing:
                return
            if self.machine.phase in (WorkerPhase.CONNECT, WorkerPhase.VOTE) and self.store is not None:
                self.store.abort()
            else:
                self.groups.abort(reason)

    def _on_announce(self, generation: Generation) -> None:
        with self.lock:
            if self.joined:
                self.dispatch(Interrupted(generation=generation))
                return
            older = self.announced
            if older is not None and generation.number <= older.number:
                return
            if self.worker in generation.members:
                self.announced = generation
                self.copying.set()  # cancel any pre-copy, which is now obsolete
                self.lock.notify_all()
            elif older is not None:
                self.terminate(f"generation {generation.number} no longer includes this spare")

    def _on_plan(self, generation: Generation) -> None:
        with self.lock:
            if self.joined:
                self.dispatch(PlanAnnounced(generation=generation))
            elif self.worker in generation.members:
                self.plan = generation
                self.lock.notify_all()

    def await_rank(self, *, symmetric: bool) -> Generation | None:
        """Block until a generation includes this worker, and return it.

        Returns None if the worker should warm up first: as a hot spare (`symmetric`), or as a migration
        target.
        """
        with self.lock:
            while (
                self.announced is None
                and self.prepare is None
                and not (symmetric and self.standby is not None)
            ):
                if self.released:
                    self.terminate("the job has finished", status=0)
                self.lock.wait(1.0)
            self.setup_began_s = clock.running_s()
            return self.announced

    def join(self) -> None:
        """Join the announced generation. Later announcements go straight to the state machine."""
        with self.lock:
            assert self.announced is not None
            self.joined = True
            self.dispatch(Interrupted(generation=self.announced))

    # ---- exit -----------------------------------------------------------------------------------

    def set_past_barriers(self, past: bool) -> None:
        """Note whether the script is running its own code after the loop, with no commit barrier pending."""
        with self.lock:
            self.is_past_barriers = past
            self._abort_if_released()

    def _abort_if_released(self) -> None:
        """Stop waiting for ranks that have exited. After the loop, the remaining ranks may still communicate."""
        if self._abort_requested and not self.is_past_barriers:
            self.abort("every rank has finished")

    def terminate(self, reason: str, *, status: int = EXIT_FENCED) -> NoReturn:
        """Log `reason` and exit without running any more of the script. Its worker id is never reused."""
        try:
            self.log(f"exiting: {reason}")
            sys.stdout.flush()
        finally:
            self.exit_now(status)

    def exit_if_storage_failed(self, error: BaseException) -> None:
        """End a warm-up whose `error` comes from storage. The controller has it repeated later."""
        if summary := storage_error(error):
            self.link.deliver(StorageFailed(worker=self.worker, summary=summary))
            self.terminate(f"the warm-up failed on storage: {summary}", status=EXIT_WARMUP_FAILED)

    def exit_now(self, status: int) -> NoReturn:
        """Exit without logging. The status is saved in shared memory in case the agent is down."""
        try:
            self.prepare_exit()
        finally:
            self.segment.exit_status = status
            self.segment.nccl_generation = None
            os._exit(status)

    def prepare_exit(self) -> None:
        """Wait until the end of this process can fault no other GPU. The caller must then end it.

        Callers rely on an immediate exit, so neither the script nor the state machine advances meanwhile.
        """
        self.exiting.acquire()
        if sampler.has_communicators:
            hold_script()
            self._mutex.acquire(timeout=_EXIT_LOCK_S)
            sampler.wait_before_exit()

    def _orphaned(self, alone_s: float) -> None:
        reason = f"job {self.identity.job} has had no agent on this node for {alone_s:.0f} s"
        self.terminate(reason, status=EXIT_ORPHANED)

    def await_restart(self) -> None:
        """Handle a failure during setup: wait to be killed, since all ranks restart.

        Raises ConnectionError instead if the job is only observed.
        """
        if self.groups.observing:
            raise ConnectionError(f"a peer failed during setup: {self.groups.failed}")
        self.segment.enter(Phase.WAITING)
        self.log("a peer failed during setup; all ranks will restart")
        clock.sleep(RESTART_TIMEOUT_S)
        self.terminate(f"the job was not restarted within {RESTART_TIMEOUT_S:.0f} s", status=EXIT_STRANDED)
