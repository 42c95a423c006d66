"""`Takeover`: the sequence by which a process that runs the script in the sandbox takes on a rank's state.

The state comes from the live job (`Replacement`), a checkpoint (`Resumption`) or a drill's case (`DrillRunner`).
So a drill verifies the code that a recovery runs.

Threads: each phase runs on the training thread, inside `optimizer.step()`. Only the live job involves the
recovery thread too, which the training thread waits for twice. At the end of WARM_UP, it connects, votes and
fetches the record that the recovery plan names. In LOAD_TENSORS, it copies a replica's or a stash's tensors, or
asks the training thread to rebuild them from a mirror. It then starts the replay of the collectives.

Failures: no phase can be undone, so an error ends the process.

    Failure                  Live job                      Checkpoint                  Drill
    The script, in WARM_UP   Another worker tries          Like any error in a setup   "crashed"
    Storage, or the sandbox  Another worker tries later    The ranks start again       "storage_failed"
    WARM_UP, RESTORE_HEAP    The job rolls back or ends    The checkpoint is rejected  "unrestorable"
    LOAD_TENSORS             A new generation repeats it,  The same. An older one      "unrestorable"
                             unless no copy is valid       replaces a damaged one
    Wrong tensors            The job rolls back or ends    A rollback skips it         "failed"
    Any other difference     The repeated step decides     A warning                   "failed"
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
from typing import Protocol

from torch.optim import Optimizer

from keepstep.transparent import loaders, sandbox
from keepstep.transparent.capture import Captured, CommitPoint, ScriptState
from keepstep.transparent.journal import interception
from keepstep.transparent.loaders.copies import keeper
from keepstep.transparent.mirroring.sources import MirrorSource
from keepstep.transparent.process import launch
from keepstep.transparent.records import CommitRecord
from keepstep.transparent.sandbox.network.answers import answer_log
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.takeover.warmup import Restored, WarmUp
from keepstep.transparent.undo.threads import write_waiting_records


class TakeoverPhase(enum.Enum):
    """The phases of a takeover, in order."""

    WARM_UP = enum.auto()  # the script runs alone, to a commit point at which the snapshot fits
    RESTORE_HEAP = enum.auto()
    LOAD_TENSORS = enum.auto()
    UPDATE = enum.auto()  # only from a mirror, which holds the tensors before the commit point's update
    RESUME = enum.auto()
    DONE = enum.auto()


class StateSource(Protocol):
    """The origin of the state. `Takeover` calls the first five methods in this order, on the training thread.

    Attributes:
        record: The record to restore. It may change until the warm-up ends.
        has_tensors: False if the process only goes on from the snapshot to fill the compiler's caches.
    """

    record: CommitRecord
    has_tensors: bool = True

    def choose_record(self, point: CommitPoint, captured: Captured, warm_up: WarmUp) -> None:
        """Update `record` at a commit point of the warm-up. `captured` is this process's own state."""

    def end_warm_up(self) -> None:
        """Check the warm-up's inputs, and show the script the job's files. A rank calls `leave_sandbox`."""

    def load_tensors(self, optimizer: Optimizer) -> MirrorSource | None:
        """Fill the restored tensors. Return the mirror if they come from one, so that the update is due."""

    def completing_update(self) -> contextlib.AbstractContextManager[object]:
        """Return the context in which the due update is recorded and checked."""
        return contextlib.nullcontext()

    def resume(self, optimizer: Optimizer) -> None:
        """Begin the step segment that follows the snapshot. The state is complete."""

    def mark_inexact(self, reason: str) -> None:
        """Report that the state may differ from the rank's."""

    def mark_wrong(self, reason: str) -> None:
        """Report that the tensors are known to differ from the rank's."""
        self.mark_inexact(reason)

    def note_other_batch(self, checksum: int) -> None:
        """Take the checksum of a batch that a loader has read again, with another result than the rank's."""
        return  # only the live job has further workers to ask

    def handling_errors(self) -> contextlib.AbstractContextManager[object]:
        """Return the context of all phases. It ends the process on an error, or passes it on to the script."""


class Takeover:
    """One takeover. Call `before_update` and `after_update` at each commit point, until `phase` is DONE."""

    def __init__(self, script: ScriptState, source: StateSource) -> None:
        self.phase = TakeoverPhase.WARM_UP
        self.warm_up = WarmUp(script)
        self._script = script
        self._source = source
        self._mirror: MirrorSource | None = None  # in the phase UPDATE
        script.collectives.load_results(source.record.route.setup_results)
        answer_log.load_route(source.record.route.answers)

    def before_update(self, point: CommitPoint) -> Restored | None:
        """Continue the warm-up, or end it. Returns None if the script must apply its update as usual."""
        assert self.phase is TakeoverPhase.WARM_UP
        source = self._source
        with source.handling_errors():
            captured = self.warm_up.arrive(point)
            sandbox.end_setup()
            source.choose_record(point, captured, self.warm_up)
            keeper.learn(source.record.buffers)
            if self.warm_up.obstacles(source.record.state):
                return self.warm_up.continue_towards(point, source.record)
            source.end_warm_up()

            self.phase = TakeoverPhase.RESTORE_HEAP
            self._script.heap.show_used_ids((*source.record.journal, *source.record.state.heap))
            restored = self.warm_up.restore(point, source.record.state, final=source.has_tensors)
            if not source.has_tensors:
                self._script.collectives.load_results(b"")
                self.phase = TakeoverPhase.DONE
                return restored
            self._mark_inexact(restored.inexact_reason)

            self.phase = TakeoverPhase.LOAD_TENSORS
            self._mirror = source.load_tensors(point.optimizer)
            if self._mirror is not None:
                self.phase = TakeoverPhase.UPDATE
                return dataclasses.replace(restored, update_due=True)
            self._resume(point.optimizer)
            return restored

    def after_update(self, optimizer: Optimizer) -> None:
        """Check the update that was due, and resume. An update of the warm-up needs nothing."""
        if self._mirror is None:
            return
        tensors = self._script.tensors
        with self._source.handling_errors():
            with self._source.completing_update():
                tensors.after_update(optimizer)
                if reason := self._mirror.why_inexact(tensors.mirroring.mirrored_optimizers()):
                    self._source.mark_wrong(reason)
            self._mirror = None
            self._resume(optimizer)

    def _resume(self, optimizer: Optimizer) -> None:
        self.phase = TakeoverPhase.RESUME
        # Loader workers are forks, which may read the script's tensors. So these must be final.
        self._mark_inexact(loaders.after_restore(self._source.note_other_batch))
        self._source.resume(optimizer)
        self.phase = TakeoverPhase.DONE

    def _mark_inexact(self, reason: str | None) -> None:
        if reason:
            self._source.mark_inexact(reason)


def leave_sandbox(session: TransparentSession, *, keeps_own_names: bool = False) -> None:
    """Give a process that becomes a rank the real files and the console. A drill never leaves the sandbox."""
    session.exit_if_sandbox_is_damaged()
    write_waiting_records()
    notices = sandbox.leave(keeps_own_names=keeps_own_names)
    interception.install()
    launch.end_warm_up()
    for notice in notices:
        session.log(notice)
