"""`Replacement`: the live job as the source of a takeover, whose phases and threads `sequence.py` describes."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, NoReturn

from torch.optim import Optimizer

from keepstep.core.causes import RecoveryFault
from keepstep.core.types import Generation
from keepstep.core.worker.events import CopyCompleted, CopyStarted, RebuildState, ReceiveState
from keepstep.errors import KeepstepError
from keepstep.transparent import sandbox
from keepstep.transparent.capture import Captured, CommitPoint, ScriptState
from keepstep.transparent.external import takeovers
from keepstep.transparent.journal.lost_output import why_output_is_lost
from keepstep.transparent.journal.operations import SegmentJournal
from keepstep.transparent.journal.service import undo_lost_segment
from keepstep.transparent.mirroring.rebuilder import TransparentRebuilder
from keepstep.transparent.mirroring.sources import MirrorSource
from keepstep.transparent.problems import RestoreError, list_reasons
from keepstep.transparent.records import CommitRecord, RecordCodec
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.inputs.differences import after_warm_up
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.takeover.catch_up import DataCatchUp
from keepstep.transparent.takeover.migration import TransparentMigrationTarget
from keepstep.transparent.takeover.recovery import RecoveryThread
from keepstep.transparent.takeover.sequence import StateSource, leave_sandbox
from keepstep.transparent.takeover.warmup import WarmUp
from keepstep.transparent.tensors.restoring.rebuild import exceeds_replica
from keepstep.transparent.undo.service import ScriptFiles
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.session.recovery.fetch import fetch_newest_record, fetch_record, retry_lookup
from keepstep.worker.session.recovery.recovery_steps import (
    exit_unrestored,
    fail_if_wrong,
    report_reasons,
    report_received,
)

MAX_LISTED = 3


class _PlannedRecord(NamedTuple):
    """The record that a recovery plan has named by the digest of its lineage."""

    digest: str
    record: CommitRecord


class Replacement(StateSource):
    """A worker that takes over `rank`. `on_restored` gets the record, once the worker holds all its state."""

    def __init__(
        self,
        session: TransparentSession,
        script: ScriptState,
        recovery: RecoveryThread,
        rebuilder: TransparentRebuilder,
        codec: RecordCodec,
        script_files: ScriptFiles,
        rank: int,
        on_restored: Callable[[CommitRecord, Optimizer], None],
    ) -> None:
        self._session = session
        self._script = script
        self._recovery = recovery
        self._rebuilder = rebuilder
        self._codec = codec
        self._script_files = script_files
        self._rank = rank
        self._on_restored = on_restored
        self._migration = TransparentMigrationTarget(session, rank) if session.prepare is not None else None
        # The newest record guides the warm-up, although its step may never be committed.
        self.record = self._fetch(None)
        self._loaded_history = self.record.route.files
        # The recovery thread sets `_planned`, and the training thread `_is_heap_restored`, under the session's lock.
        self._planned: _PlannedRecord | None = None
        self._is_heap_restored = False
        recovery.receiver = self
        script.tensors.restore.learn_replicas(self.record.state.tensors)
        sandbox.load_history(self._loaded_history)

    def fail(
        self, reason: str, *, retry: bool = False, fault: RecoveryFault = RecoveryFault.SNAPSHOT
    ) -> NoReturn:
        """Tell the controller that this rank cannot be restored, and exit."""
        differences = after_warm_up(process_inputs().known)
        if other_inputs := list_reasons([*differences.reported, *differences.listed], MAX_LISTED):
            reason = f"{reason[:1500]}; {other_inputs}"
        exit_unrestored(self._session, self._rank, reason, fault, retry=retry)

    def on_diverged(self, reason: str) -> NoReturn:
        """Fail because the repeated step issues other collectives than the other ranks. Any thread."""
        self.fail(reason, fault=RecoveryFault.REPEATED_STEP)

    # ---- the training thread --------------------------------------------------------------------

    def choose_record(self, point: CommitPoint, captured: Captured, warm_up: WarmUp) -> None:
        """Join the job as late as possible, and take the record that the recovery plan names."""
        session = self._session
        if not session.joined:
            # The plan may name the record before the newest, which a longer warm-up could pass.
            if not warm_up.is_within_one_step(self.record):
                return
            if self._migration is not None:
                self._await_switch(self._migration, point, warm_up)
            self._recovery.start()
            session.groups.set_state(aborted=True)
            session.join()
        self._wait_for(lambda: self._planned is not None)
        assert self._planned is not None
        self.record = self._planned.record

    def _await_switch(
        self, migration: TransparentMigrationTarget, point: CommitPoint, warm_up: WarmUp
    ) -> None:
        try:
            migration.await_switch(
                DataCatchUp(self._session, point, warm_up, self.record, self._fetch_newest)
            )
        except RestoreError as error:
            self._session.exit_if_storage_failed(error)
            # If the source has died meanwhile, a worker that restores only once may still succeed.
            self.fail(str(error), retry=True)

    def _fetch_newest(self) -> CommitRecord | None:
        """Return the record of a migration's source, which is still training, or None if it was not to be had."""
        try:
            answer = fetch_newest_record(self._session, self._rank)
        except (OSError, KeepstepError):
            return None
        if answer.data is None:
            return None
        record = self._codec.decode(answer.data)
        self._load_history(record)
        return record

    def _load_history(self, record: CommitRecord) -> None:
        if record.route.files != self._loaded_history:  # a migration's source has gone on importing
            self._loaded_history = record.route.files
            sandbox.load_history(self._loaded_history)

    def end_warm_up(self) -> None:
        route = self.record.route
        self._load_history(self.record)
        differences = sandbox.input_differences(self._rank, route.held_files)
        if differences.lost:  # a restart would read the new files too
            self._session.inexact.mark_wrong(
                list_reasons(differences.lost, MAX_LISTED), RecoveryFault.HIDDEN_STATE
            )
        elif differences.reported:
            self.mark_inexact(list_reasons(differences.reported, MAX_LISTED))
        journal = SegmentJournal.decode(self.record.journal)
        if lost_output := why_output_is_lost(self.record.outputs, journal):
            self.mark_inexact(lost_output)
        # This precedes the restore, which opens the files, and the handover, which would take some for removed.
        for reason in undo_lost_segment(self.record, self.record.state.step + 1, self._script_files):
            self.mark_inexact(reason)
        leave_sandbox(self._session)
        process_inputs().reads.continue_record(History.decode(route.files).started_ns)

    def load_tensors(self, optimizer: Optimizer) -> MirrorSource | None:
        """Let the recovery thread get the tensors, and carry out any rebuild that it requests."""
        session = self._session
        self._script.collectives.issuer.go_live()
        with session.lock:
            session.groups.set_state(place=ScriptPlace.STEP)
            session.warming_up = False
            self._is_heap_restored = True
            session.lock.notify_all()
        while True:
            self._wait_for(lambda: self._recovery.receiver is None or self._rebuilder.requested is not None)
            if self._recovery.receiver is None:
                return None
            if (mirror := self._rebuilder.before_update()) is not None:
                return mirror

    @contextlib.contextmanager
    def completing_update(self) -> Iterator[None]:
        with self._rebuilder.completing_update():
            yield
            fail_if_wrong(self._session, has_trained=False)
        self._wait_for(lambda: self._recovery.receiver is None)

    def resume(self, optimizer: Optimizer) -> None:
        report_reasons(self._session)
        takeovers.record(self._session)
        self._on_restored(self.record, optimizer)

    def mark_inexact(self, reason: str) -> None:
        self._session.inexact.mark(reason, once=True)

    def mark_wrong(self, reason: str) -> None:
        self._session.inexact.mark_wrong(reason)

    def note_other_batch(self, checksum: int) -> None:
        self._session.inexact.other_batches.append(checksum)

    @contextlib.contextmanager
    def handling_errors(self) -> Iterator[None]:
        try:
            yield
        except RestoreError as error:
            self._session.exit_if_storage_failed(error)
            self.fail(str(error))

    def _wait_for(self, condition: Callable[[], bool]) -> None:
        """Wait for the recovery thread, whose own waits have deadlines."""
        session = self._session
        with session.lock:
            session.lock.wait_for(lambda: condition() or session.released)
            if not condition():
                session.terminate("the job has finished", status=0)

    # ---- the recovery thread --------------------------------------------------------------------

    def before_vote(self, *, is_held: bool) -> None:
        """Look for the rank's mirror or stash."""
        self._rebuilder.before_vote(is_held=is_held)

    def journal_of(self, step: int) -> Sequence[bytes]:
        record = self.record
        return record.journal if record.state.step + 1 == step else ()

    def receive(self, generation: Generation, action: ReceiveState | RebuildState) -> bool:
        """Have the plan's snapshot restored, and get its tensors. Returns False if a newer generation intervened."""
        session = self._session
        lineage = action.recovery_plan.lineage
        assert lineage is not None
        planned = self._planned or _PlannedRecord(lineage.digest, self._fetch(lineage.digest))
        # An earlier generation's record may be restored already, which cannot be undone.
        if planned.digest != lineage.digest:
            self.fail("the other ranks have moved to another step", retry=True)
        with session.lock:
            self._planned = planned
            session.lock.notify_all()
            session.lock.wait_for(lambda: self._is_heap_restored or not session.is_current(generation))
            if not session.is_current(generation):
                return False
            session.dispatch(CopyStarted())
        try:
            if (result := self._rebuilder.result) is None:
                # A migration's source has all of its rank's tensors.
                is_private = not generation.planned and exceeds_replica(planned.record.state.tensors)
                if isinstance(action, RebuildState) or (is_private and self._rebuilder.reaches(lineage)):
                    result = self._rebuilder.rebuild(lineage, planned.record.state.tensors)
                else:
                    result = self._script.tensors.restore.receive(action)
        except RestoreError as error:
            self.fail(str(error))
        fail_if_wrong(session, has_trained=False)  # before this worker could serve its tensors or save them
        with session.lock:
            if not session.is_current(generation):
                return False
            session.dispatch(CopyCompleted())
            if not session.machine.has_state:  # the generation has failed meanwhile
                return False
            session.segment.step = session.machine.step_count
        report_received(session, generation, result)
        self._rebuilder.finish_reading()
        return True

    def _fetch(self, lineage: str | None) -> CommitRecord:
        """Return the rank's record of `lineage`, or its newest."""
        session = self._session
        rank = self._rank
        answer = retry_lookup(
            lambda: (
                fetch_newest_record(session, rank)
                if lineage is None
                else fetch_record(session, rank, lineage)
            )
        )
        if answer.data is None:
            self.fail(f"it has no snapshot: {answer.detail}")
        try:
            return self._codec.decode(answer.data)
        except RestoreError as error:
            self.fail(str(error))
