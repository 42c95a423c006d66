"""A worker's side of the checkpoint protocol, in both modes. It touches neither tensors nor files.

The controller asks one rank for a save. That rank signals it in the commit barrier (`encode`, `decode`), which
makes it `due` on all ranks at the same step. Each then calls `begin`, stages its state, reports the background
write with `written`, and calls `hold`.
"""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn, Protocol

from keepstep import clock
from keepstep.checkpoint.background import describe_error
from keepstep.core.actions import ContinueTraining, DeliverSignal, RescueCheckpoint, SaveCheckpoint
from keepstep.core.checkpoints import barrier
from keepstep.core.checkpoints.barrier import BarrierRequest
from keepstep.core.checkpoints.types import MAX_CHANGES, CheckpointSpec
from keepstep.core.events import (
    CheckpointOffered,
    CheckpointRejected,
    CheckpointRestored,
    CheckpointStarted,
    CheckpointWritten,
    SignalDeferred,
)
from keepstep.core.launch import CHANGE_PREFIX
from keepstep.core.types import Generation, Lineage
from keepstep.core.worker.events import StateAdopted
from keepstep.core.worker.machine import WorkerMachine
from keepstep.escaping import for_terminal
from keepstep.exit_codes import EXIT_STRANDED
from keepstep.wire.memory.shared_memory import Phase, WorkerSegment
from keepstep.worker.process import stop_signal
from keepstep.worker.process.output import print_own
from keepstep.worker.session.inexact import WrongRecovery

MAX_REASON_CHARS = 2000
MAX_CHANGE_CHARS = 500
SLACK_S = 30.0  # added to the controller's deadline, which normally ends a wait first
POLL_S = 0.5
EMERGENCY_SWITCH_INTERVAL_S = 1e-4


class EmergencySaver(Protocol):
    """Saves the last committed step outside any generation. The worker never trains again afterwards."""

    def position(self, missing: tuple[int, ...]) -> tuple[int, str] | None:
        """Return the step and lineage to save while the ranks in `missing` are dead, or None if there is none."""

    def save(self, name: str, rank: int) -> int:
        """Write the part of `rank`, which may be another worker's, and return its size in bytes."""


class CheckpointedSession(Protocol):
    """The session, as checkpoints use it."""

    lock: threading.Condition
    machine: WorkerMachine
    segment: WorkerSegment
    announced: Generation | None
    plan: Generation | None
    joined: bool
    is_past_barriers: bool

    def subscribe(self, kind: type, handler: Callable[[Any], None]) -> None: ...

    def dispatch(self, event: StateAdopted) -> object: ...

    def abort(self, reason: str) -> None: ...

    def terminate(self, reason: str, *, status: int) -> NoReturn: ...


def _log_changes(outcome: str, changes: Sequence[str]) -> tuple[str, ...]:
    """Write all changes to this worker's log, and return as many as the controller needs."""
    lines = [
        for_terminal(change).encode(errors="backslashreplace").decode() for change in dict.fromkeys(changes)
    ]
    for line in lines:
        print_own(f"{CHANGE_PREFIX.decode()}, {outcome}: {line}")
    return tuple(
        line if len(line) <= MAX_CHANGE_CHARS else f"{line[:MAX_CHANGE_CHARS]}..."
        for line in lines[: MAX_CHANGES + 1]
    )


class CheckpointControl:
    """Connects a mode's checkpoint code to the controller. It does nothing if `spec` is None.

    Args:
        send: Sends a report to the agent, from any thread.
        fail: Makes the current step fail, so that the worker waits for its next action.

    Attributes:
        abandoned_generation: The newest generation that was known when an emergency save began, or -1. The worker
            does no more for a recovery in it, because the thread that writes would wait there for the other ranks.
        on_emergency_save: Called on the listener thread, once an emergency save has aborted the step.
    """

    def __init__(
        self,
        session: CheckpointedSession,
        spec: CheckpointSpec | None,
        send: Callable[[Any], object],
        fail: Callable[[str], None],
    ) -> None:
        self._session = session
        self._spec = spec
        self._send = send
        self._fail = fail
        self._worker = session.machine.worker
        self.emergency_saver: EmergencySaver | None = None
        self.abandoned_generation = -1
        self.last_saved_step: int | None = None
        self.on_emergency_save: Callable[[], None] = lambda: None
        self.on_warm_up_error: Callable[[BaseException], None] = lambda error: None
        self._request: SaveCheckpoint | None = None
        self._serial = -1  # of the newest request, which the controller repeats
        self._signaled: SaveCheckpoint | None = None  # in the current barrier
        self._barrier: Generation | None = None  # the generation of that barrier
        self._due = BarrierRequest.NONE
        self._leads = False  # whether the due save is this worker's request
        self._holds = False
        self._begun = ""  # the name of the newest save
        self._released = ""  # the save after which it need not hold; it may be told so before that begins
        self._lineages: dict[str, tuple[int, str, float]] = {}  # by name, until the part is written
        self._emergency_saves: deque[RescueCheckpoint] = deque()
        self._position: tuple[int, str] | None = None

    def start(self) -> None:
        """Subscribe to the controller's requests, and defer the stop signals. Call it on the main thread."""
        if self._spec is not None:
            self._session.subscribe(SaveCheckpoint, self._on_request)
            self._session.subscribe(ContinueTraining, self._on_continue)
            self._session.subscribe(RescueCheckpoint, self._on_emergency_save)
            self._session.subscribe(DeliverSignal, self._on_deliver)
            stop_signal.defer(self._spec.signals, self._on_signal, self._spec.timeout_s + SLACK_S)

    @property
    def enabled(self) -> bool:
        return self._spec is not None

    @property
    def directory(self) -> Path:
        """The directory that holds the checkpoints. Requires `enabled`."""
        assert self._spec is not None
        return Path(self._spec.directory)

    @property
    def timeout_s(self) -> float:
        """The time limit of one save. Requires `enabled`."""
        assert self._spec is not None
        return self._spec.timeout_s

    # ---- resuming -------------------------------------------------------------------------------

    @property
    def _generation(self) -> Generation | None:
        session = self._session
        return session.machine.generation or session.announced or session.plan

    @property
    def start_step(self) -> int:
        """The committed steps with which the ranks last started from the top of the script."""
        generation = self._generation
        return 0 if generation is None else generation.start_step

    @property
    def to_load(self) -> Path | None:
        """The checkpoint that this worker must load before it trains."""
        generation = self._generation
        if self._spec is None or generation is None or not (generation.fresh and generation.checkpoint):
            return None
        return self.directory / generation.checkpoint

    @property
    def applies_changes(self) -> bool:
        """Whether the script's new settings replace those in `to_load`."""
        path = self.to_load
        return self._spec is not None and path is not None and self._spec.applies_changes_to(path.name)

    @property
    def is_rollback(self) -> bool:
        """Whether this launch has saved `to_load`."""
        path = self.to_load
        return self._spec is not None and path is not None and self._spec.is_from_this_launch(path.name)

    def reject_if_wrong(self, wrong: WrongRecovery | None) -> None:
        """Have a rollback take an older checkpoint than one with wrong state. A new launch has the user's consent."""
        if wrong is not None and self.is_rollback:
            self.reject(wrong.reason, damaged=True)

    def loaded(
        self, step: int, lineage: str, *, applied: Sequence[str] = (), ignored: Sequence[str] = ()
    ) -> None:
        """Continue from the verified checkpoint. Call it once the fresh generation is connected.

        Args:
            step: The checkpoint's committed steps.
            lineage: Their digest.
            applied: One phrase for each change that has taken effect, such as "lr was 0.1 and is 0.01".
            ignored: The same for the changes that the checkpoint overrides.
        """
        session = self._session
        session.dispatch(StateAdopted(step=step, lineage=Lineage(lineage, step)))
        session.segment.step = session.segment.published = step
        applied = _log_changes("applied", applied)
        ignored = _log_changes("ignored", ignored)
        self._send(CheckpointRestored(worker=self._worker, step=step, applied=applied, ignored=ignored))

    def reject(self, reason: str, *, damaged: bool) -> NoReturn:
        """Give up loading. An older checkpoint is tried if this one is `damaged`, and otherwise the job ends."""
        assert self._spec is not None and self.to_load is not None
        name = self.to_load.name
        reason = reason[:MAX_REASON_CHARS]
        self._send(CheckpointRejected(worker=self._worker, name=name, reason=reason, damaged=damaged))
        self._session.segment.enter(Phase.WAITING)
        clock.sleep(self._spec.timeout_s + SLACK_S)
        self._session.terminate(f"cannot load {name}: {reason}", status=EXIT_STRANDED)

    # ---- the commit barrier ---------------------------------------------------------------------

    def _on_request(self, request: SaveCheckpoint) -> None:
        with self._session.lock:
            if request.serial != self._serial:
                self._serial = request.serial
                self._request = request

    def encode(self, pending: int, *, final: bool = False) -> int:
        """Return this rank's contribution to the barrier. A `final` one follows the last step, and saves nothing."""
        if self._spec is None:
            return pending
        machine = self._session.machine
        request = self._request
        self._barrier = machine.generation
        assert self._barrier is not None
        if request is None or final or (machine.step_count + 1) % request.multiple_of:
            self._signaled = None
            wanted = BarrierRequest.NONE
        else:
            self._signaled = request
            wanted = BarrierRequest.SAVE_AND_STOP if request.stop else BarrierRequest.SAVE
        return barrier.encode(self._barrier.number, pending, wanted)

    def decode(self, reduced: int) -> int:
        """Note whether the barrier requests a save, and return the planned generation that it signals, or 0."""
        if self._barrier is None:
            return reduced
        pending, self._due = barrier.decode(self._barrier.number, reduced)
        if self._due:
            with self._session.lock:
                self._leads = self._signaled is not None
                if self._request is self._signaled:
                    self._request = None
        return pending

    @property
    def due(self) -> bool:
        """Whether the last barrier requested a save that has not begun. A recovery cancels it."""
        return bool(self._due) and self._session.machine.generation is self._barrier

    @property
    def stopping(self) -> bool:
        """Whether the job stops after the save that is due or has just begun."""
        return self._holds or (self.due and self._due is BarrierRequest.SAVE_AND_STOP)

    # ---- saving ---------------------------------------------------------------------------------

    def begin(self, step: int, lineage: str) -> str:
        """Start the save that is due, of `step` committed steps, and return the name of its directory."""
        assert self._spec is not None and self._barrier is not None
        name = self._begun = self._spec.name(step, self._barrier.number)
        self._holds = self._due is BarrierRequest.SAVE_AND_STOP
        self._due = BarrierRequest.NONE
        self.last_saved_step = step
        self._lineages[name] = (step, lineage, clock.running_s())
        if self._leads:
            grows = self._signaled is not None and self._signaled.grows
            self._send(
                CheckpointStarted(worker=self._worker, name=name, step=step, stop=self._holds, grows=grows)
            )
        return name

    def written(self, name: str, rank: int, *, bytes: int = 0, stall_s: float = 0.0, error: str = "") -> None:
        """Report that this rank's part is durable, or the `error`. `stall_s` is the training time that it cost."""
        step, lineage, began_s = self._lineages.pop(name)
        self._send(
            CheckpointWritten(
                worker=self._worker,
                name=name,
                rank=rank,
                step=step,
                lineage=lineage,
                bytes=bytes,
                stall_s=stall_s,
                seconds=clock.running_s() - began_s,
                error=error[:MAX_REASON_CHARS],
            )
        )

    def hold(self) -> None:
        """Block if the job is stopping, so that it commits no step that the checkpoint lacks."""
        if not self._holds:
            return
        assert self._spec is not None
        session = self._session
        until_s = clock.running_s() + self._spec.timeout_s + SLACK_S
        session.segment.enter(Phase.WAITING)
        machine = session.machine
        while self._is_held and clock.running_s() < until_s:
            if machine.generation is not self._barrier or machine.next_generation is not None:
                break  # the controller asks again in the new generation
            self.serve_emergency_save()
            with session.lock:
                session.lock.wait_for(lambda: self.emergency_save_due or not self._is_held, POLL_S)
        self._holds = False

    @property
    def _is_held(self) -> bool:
        return self._holds and self._begun != self._released

    def _on_continue(self, message: ContinueTraining) -> None:
        with self._session.lock:
            self._released = message.name
            self._session.lock.notify_all()

    # ---- saving with ranks missing --------------------------------------------------------------

    def _on_emergency_save(self, request: RescueCheckpoint) -> None:
        if self.emergency_saver is None:
            self._send(CheckpointOffered(worker=self._worker, step=None))
            return
        session = self._session
        # Nothing would repeat the script's code after its loop, so that keeps its collectives.
        aborts = not request.name and not session.is_past_barriers
        if aborts:
            machine = session.machine
            with session.lock:
                known = (machine.generation, machine.next_generation, machine.planned)
                self.abandoned_generation = max((other.number for other in known if other), default=-1)
            reason = "the job is saving its last checkpoint"
            self._fail(reason)
            session.abort(reason)
        with session.lock:
            self._emergency_saves.append(request)
            session.lock.notify_all()
        if aborts:
            self.on_emergency_save()

    @property
    def emergency_save_due(self) -> bool:
        """Whether `serve_emergency_save` has work."""
        return bool(self._emergency_saves)

    def serve_emergency_save(self) -> None:
        """Answer the pending requests for an emergency save. Call it at a safe point, without the session's lock."""
        while (request := self._next_emergency_save()) is not None:
            assert self.emergency_saver is not None
            # The script may be spinning on another thread, and would keep the GIL for 5 ms after each write.
            sys.setswitchinterval(min(sys.getswitchinterval(), EMERGENCY_SWITCH_INTERVAL_S))
            if not request.name:
                self._position = self.emergency_saver.position(request.ranks)
                step, lineage = self._position or (None, "")
                self._send(CheckpointOffered(worker=self._worker, step=step, lineage=lineage))
                continue
            assert self._position is not None
            for rank in request.ranks:
                self._lineages[request.name] = (*self._position, clock.running_s())
                try:
                    size_bytes = self.emergency_saver.save(request.name, rank)
                except Exception as error:  # the controller must learn why
                    self.written(request.name, rank, error=describe_error(error))
                    break
                self.written(request.name, rank, bytes=size_bytes)

    def _next_emergency_save(self) -> RescueCheckpoint | None:
        with self._session.lock:
            return self._emergency_saves.popleft() if self._emergency_saves else None

    # ---- stop signals ---------------------------------------------------------------------------

    def _on_signal(self, name: str) -> bool:
        if not self._session.joined:
            return False
        self._send(
            SignalDeferred(worker=self._worker, signal=name, has_handler=stop_signal.script_handles(name))
        )
        return True

    def _on_deliver(self, message: DeliverSignal) -> None:
        stop_signal.deliver(message.signal)
        if stop_signal.script_handles(message.signal):  # its handler may need another step
            with self._session.lock:
                self._holds = False
                self._session.lock.notify_all()
