"""`Resumption`: a checkpoint as the source of a takeover, which all ranks make at the start of a job."""

from __future__ import annotations

import contextlib
import dataclasses
import io
import os
from collections.abc import Callable, Iterator
from typing import NoReturn

from torch.optim import Optimizer

from keepstep.checkpoint import layout
from keepstep.checkpoint.manifest import TRANSPARENT, CheckpointError, DamagedError
from keepstep.checkpoint.reader import PartReader
from keepstep.core.checkpoints.types import CHANGES_FLAG
from keepstep.core.worker.events import Connected
from keepstep.errors import KeepstepError
from keepstep.transparent import sandbox
from keepstep.transparent.capture import Captured, CommitPoint, ScriptState
from keepstep.transparent.changes import broadcast_paths
from keepstep.transparent.changes.adaptation import RecordAdaptation
from keepstep.transparent.changes.report import RateReport
from keepstep.transparent.changes.review import SetupCauses
from keepstep.transparent.checkpointing import identity
from keepstep.transparent.checkpointing.contents import StoredTensors
from keepstep.transparent.checkpointing.header import LACKS_CHANGE
from keepstep.transparent.checkpointing.libraries import held_libraries
from keepstep.transparent.checkpointing.mirror_copy import MIRROR, stored_mirror
from keepstep.transparent.checkpointing.parts import record_codec
from keepstep.transparent.checkpointing.start import StoredRank, with_advice
from keepstep.transparent.collectives.store import default_store
from keepstep.transparent.journal.lost_output import why_saved_output_is_lost
from keepstep.transparent.loaders.copies import keeper
from keepstep.transparent.mirroring.sources import MirrorSource
from keepstep.transparent.problems import list_reasons
from keepstep.transparent.process import clocks, launch
from keepstep.transparent.records import CommitRecord
from keepstep.transparent.sandbox.history import History, host_identity
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.sandbox.inputs.watch import RankInputs
from keepstep.transparent.sandbox.network.answers import answer_log
from keepstep.transparent.sandbox.recorder import MAX_CREATED
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.snapshot import decode, is_user_module
from keepstep.transparent.snapshot.images.image import without_data
from keepstep.transparent.snapshot.type_rules import files as file_rules
from keepstep.transparent.takeover.recovery import RecoveryThread
from keepstep.transparent.takeover.sequence import StateSource, leave_sandbox
from keepstep.transparent.takeover.warmup import WarmUp
from keepstep.transparent.undo.logged_changes import CheckpointPosition
from keepstep.transparent.undo.postponed import UndoState
from keepstep.transparent.undo.resume import ResumeUndo
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.mirror.rebuild import RebuildError
from keepstep.worker.process.inputs.resume_check import why_refused
from keepstep.worker.process.inputs.setup_inputs import file_change
from keepstep.worker.process.timers.table import for_new_job
from keepstep.worker.tensors import serialization

_MAX_LISTED_FILES = 40
_MAX_LISTED = 3
_SETUP_FAILED = (
    "the changed script has raised {!r:.500} in its setup, where collectives have the saved run's results. "
    "The model's parameters must not change"
)
_CANNOT_MERGE = (
    "it was saved by a release that cannot merge changes ({}). Undo them, resume until a new checkpoint is saved, "
    f"and then use {CHANGES_FLAG}"
)


def reject_other_mode(session: TransparentSession, rank: int) -> NoReturn:
    """Explain why a rank that has begun its script outside the sandbox cannot load the job's checkpoint."""
    control = session.checkpoints
    assert control.to_load is not None
    try:
        reader = PartReader(control.to_load, rank, world_size=session.world_size, mode=TRANSPARENT)
    except CheckpointError as error:
        control.reject(str(error), damaged=isinstance(error, DamagedError))
    control.reject(with_advice("the script was started without a sandbox", reader), damaged=False)


class Resumption(StateSource):
    """A rank of a fresh generation, until it holds the state in `stored`. `on_restored` then gets the record."""

    def __init__(
        self,
        session: TransparentSession,
        script: ScriptState,
        recovery: RecoveryThread,
        stored: StoredRank,
        observer: identity.IdentityObserver,
        inputs: RankInputs,
        on_restored: Callable[[CommitRecord, Optimizer, RateReport | None], None],
    ) -> None:
        self._session = session
        self._script = script
        self._recovery = recovery
        self._generation = session.machine.generation
        self._stored = stored
        self._observer = observer
        self._inputs = inputs
        self._on_restored = on_restored
        self._inexact_reasons: list[str] = []
        for doubt in stored.header.doubts:
            (self.mark_wrong if doubt.startswith(LACKS_CHANGE) else self.mark_inexact)(doubt)
        record = record_codec(stored.key, stored.header.rank).decode(stored.record)
        folder = stored.reader.path.absolute()
        keeper.learn(
            dataclasses.replace(
                copy, holders=(), file=str(folder / layout.buffer_file(stored.header.rank, copy.name))
            )
            for copy in record.buffers
        )
        if lost_output := why_saved_output_is_lost(record.outputs):
            self.mark_inexact(lost_output)
        saved = UndoState.decode(record.undo) if record.undo else None
        position = CheckpointPosition(
            saved.attempt if saved else "", stored.header.step, stored.header.saved_ns
        )
        self._files = ResumeUndo(session, launch.original().directory, position, saved, stored.key)
        # The clocks were set before the script's first line. From the saved reading, a restore would count the queue.
        state = dataclasses.replace(record.state, clocks=clocks.read())
        if not session.checkpoints.is_rollback:
            state = dataclasses.replace(state, timers=for_new_job(state.timers))
        route = dataclasses.replace(record.route, files=stored.history)
        self.record = CommitRecord(state, route, segment_history=record.segment_history)
        self._first_heaps: dict[str, tuple[bytes, ...]] = {}
        self._old_settings = contextlib.ExitStack()
        self._removed_settings: list[str] = []
        self._other_changed_files: list[str] = []
        self._rate_report: RateReport | None = None  # on rank 0, once changes have been applied
        self._check_identity()
        edits = observer.edits(stored.header.identity)
        merges = session.checkpoints.applies_changes or not all(edit.is_cosmetic for edit in edits.values())
        self._adaptation: RecordAdaptation | None = None
        if edits or (merges and record.route.first_heaps):
            self._adaptation = RecordAdaptation(
                self.record, edits, script.tensors.capture.constant_row, merges=merges
            )
            script.collectives.issuer.results.renaming = self._adaptation.results
            if merges:
                overridden = self._adaptation.results.overridden
                broadcast_paths.current = broadcast_paths.BroadcastPaths(stored.inputs.texts, overridden)
        if merges and observer.changes(stored.header.identity):  # a restart would fail in the same way
            session.checkpoints.on_warm_up_error = lambda error: self._reject(_SETUP_FAILED.format(error))
        script.tensors.restore.learn_replicas(record.state.tensors)

    def fail(self, reason: str, *, retry: bool = False) -> None:
        """End the job. With `retry`, the script has raised an error, which is handled like any other in a setup."""
        if not retry:
            self._reject(f"its snapshot cannot be restored: {reason}")
        self._session.log(f"the script failed while it ran alone, to resume from {self._stored.reader.path}")

    def choose_record(self, point: CommitPoint, captured: Captured, warm_up: WarmUp) -> None:
        """Merge the script's changes into the record."""
        self._check_identity()
        self._check_inputs()
        self._first_heaps.setdefault(captured.state.site, without_data(captured.state.heap))
        if self._adaptation is not None:
            self._adaptation.arrive(point, captured, warm_up.waypoint, self._causes())
            self.record = self._adaptation.record

    def end_warm_up(self) -> None:
        resumed = process_inputs().end_resume(self.record.route.held_files)
        self._removed_settings = resumed.removed_settings
        self._other_changed_files = [finding.name for finding in resumed.other_changes]
        # The user's changes are reported as applied or accepted.
        named = {change.name for change in self._stored.inputs.by_user}
        unnamed = [finding.describe() for finding in resumed.data_changes if finding.name not in named]
        self._inexact_reasons += unnamed[:_MAX_LISTED]
        with self._restarting_on_error():
            self._files.undo()
        has_new_paths = self._adaptation is not None and self._adaptation.has_new_paths
        leave_sandbox(self._session, keeps_own_names=has_new_paths)
        self._files.report()
        file_rules.on_longer_file = self._restore_longer_file

    def _restore_longer_file(self, file: io.FileIO, position: int, *, is_only_writer: bool) -> bool:
        modified_ns = os.fstat(file.fileno()).st_mtime_ns
        pauses = History.decode(self._stored.history).pauses or ()
        is_edited = any(start < modified_ns < end for start, end in pauses)
        return self._files.restore_longer_file(
            file, position, is_only_writer=is_only_writer, is_edited=is_edited
        )

    def load_tensors(self, optimizer: Optimizer) -> MirrorSource | None:
        """Read the tensors, and connect to the other ranks."""
        file_rules.on_longer_file = None
        self._check_identity()  # the restore has imported the libraries that the script needed later
        mirror = self._read_tensors()
        self._session.checkpoints.reject_if_wrong(self._session.inexact.wrong)
        self._connect(*self._settle_changes(optimizer))
        # The due update belongs to the saved run.
        if mirror is not None and self._adaptation is not None:
            self._old_settings = self._adaptation.use_old_settings(optimizer)
        return mirror

    def completing_update(self) -> contextlib.ExitStack:
        return self._old_settings

    def resume(self, optimizer: Optimizer) -> None:
        rounding = identity.why_rounding_may_differ(self._stored.header.identity)
        if reasons := "; ".join(filter(None, (*self._inexact_reasons, rounding))):
            self._session.log(f"warning: the resumed job may not be bit-identical: {reasons}")
        self._on_restored(self.record, optimizer, self._rate_report)
        self._files.finish()
        self._recovery.start()

    def mark_inexact(self, reason: str) -> None:
        self._inexact_reasons.append(reason)

    def mark_wrong(self, reason: str) -> None:
        self.mark_inexact(reason)
        self._session.inexact.mark_wrong(reason)
        self._session.checkpoints.reject_if_wrong(self._session.inexact.wrong)

    @contextlib.contextmanager
    def handling_errors(self) -> Iterator[None]:
        try:
            yield
        except KeepstepError as error:
            cause = error.__cause__ if isinstance(error, RebuildError) else error
            if isinstance(cause, CheckpointError):
                self._session.checkpoints.reject(str(cause), damaged=isinstance(cause, DamagedError))
            self._session.exit_if_storage_failed(error)
            self._reject(f"its snapshot cannot be restored: {error}")

    def _causes(self) -> SetupCauses:
        inputs = self._stored.inputs
        own_files = inputs.own_files(sandbox.changed_inputs())
        return SetupCauses(requests=inputs.requests(), own_files=own_files)

    def _check_identity(self) -> None:
        self._observer.note_modules(is_user_module)
        changes = self._observer.changes(self._stored.header.identity, with_changes=self._stored.with_changes)
        if any(change.library for change in changes):
            states = [self.record.state, *(waypoint.start for waypoint in self.record.route.waypoints)]
            held = held_libraries(decode(state.heap) for state in states)
            changes = [change for change in changes if change.library in (None, *held)]
        if changes:
            self._reject(identity.explain(changes))

    def _check_inputs(self) -> None:
        """Refuse the user's changes unless they are applied. This precedes any change to the script's files."""
        inputs = self._stored.inputs
        inputs.compare(process_inputs().known, self.record.route.held_files)
        if not self._session.checkpoints.applies_changes and (reason := why_refused(inputs.by_user)):
            self._reject(reason)

    def _reject(self, reason: str) -> NoReturn:
        self._session.checkpoints.reject(with_advice(reason, self._stored.reader), damaged=False)

    def _read_tensors(self) -> MirrorSource | None:
        stored = self._stored
        tensors = self._script.tensors
        if MIRROR not in stored.header.contents:
            values = serialization.from_bytes(stored.values)
            served_tensors = StoredTensors(stored.header.contents["cuts"], values, stored.reader.tensors)
            self._inexact_reasons += tensors.restore.receive_stored(served_tensors)
            return None
        source = stored_mirror(stored.reader, stored.header, stored.key)
        if isinstance(source, MirrorSource):
            tensors.restore.rebuild(source)
            return source
        self._inexact_reasons += tensors.restore.receive_stored(source)
        if reason := source.why_inexact(tensors.mirroring.mirrored_optimizers()):
            self.mark_wrong(reason)
        return None

    def _settle_changes(self, optimizer: Optimizer) -> tuple[list[str], list[str]]:
        """Complete the record for this run. Returns the changes that have taken effect, and those that have not."""
        session, saved = self._session, self._stored.header.identity
        changes, inputs = self._stored.inputs.finish()
        changes += self._observer.named_file_changes(saved)
        changes += [
            f"the file {name} is no longer read, because it is gone" for name in self._removed_settings
        ]
        # Only a guess tells these files from the configuration.
        if others := [name for name in self._other_changed_files if file_change(name) not in changes]:
            session.log(
                f"files that differ from those of the saved setup: {list_reasons(others, _MAX_LISTED_FILES)}"
            )
        applied, ignored = (changes, []) if session.checkpoints.applies_changes else ([], changes)
        if self._adaptation is not None:
            self._script.collectives.issuer.results.renaming = None
            broadcast_paths.current = None
            self.record, (merged, kept) = self._adaptation.finish(), self._adaptation.changes(optimizer)
            applied, ignored = applied + merged, ignored + kept
            if applied and self._stored.header.rank == 0:
                with self._adaptation.use_old_settings(optimizer):
                    self._rate_report = RateReport(optimizer, session.log)
        elif applied:
            self._reject(_CANNOT_MERGE.format(applied[0]))
        # Release 0.2.0 kept none. Those of an unchanged script's warm-up stand in.
        first_heaps = self.record.route.first_heaps or ({} if changes else self._first_heaps)
        history = History.decode(self.record.route.files)
        history = dataclasses.replace(
            history,
            host=host_identity(),
            directories=(*history.directories, *sandbox.kept_directories()),
            created=(*history.created, *sandbox.kept_paths()[:MAX_CREATED]),
        )
        answer_log.end_segment()
        answer_log.extend_route()
        route = dataclasses.replace(
            self.record.route,
            answers=answer_log.route,
            inputs=inputs,
            # Rank 0 hereby gives its history to the agents. Spares need it, and start once all ranks have loaded.
            files=self._inputs.completed(history.encode()),
            held_files=b"{}",
            first_heaps=first_heaps,
        )
        self.record = dataclasses.replace(self.record, route=route, undo=self._files.state().encode())
        if self._stored.header.rank == 0 and (upgrades := self._observer.version_changes(saved)):
            session.log(f"resuming with other versions: {'; '.join(change.text for change in upgrades)}")
        return applied, ignored

    @contextlib.contextmanager
    def _restarting_on_error(self) -> Iterator[None]:
        """Return the context of an exchange with the other ranks. If one of them is lost, all start again."""
        try:
            yield
        except (RuntimeError, OSError, KeepstepError) as error:
            self._session.groups.abort(f"setup: {error}")
            self._session.await_restart()

    def _connect(self, applied: list[str], ignored: list[str]) -> None:
        """Connect the script's groups as in a recovery in which every log is empty."""
        session, collectives, header = self._session, self._script.collectives, self._stored.header
        assert self._generation is not None
        collectives.issuer.go_live()
        with self._restarting_on_error():
            collectives.reconnector.connect(self._generation)
            default_store().connect()
            collectives.reconnector.start_replay(
                collectives.reconnector.agree(self._generation, header.step, keeps=False)
            )
        with session.lock:
            session.groups.set_state(place=ScriptPlace.STEP)
            session.warming_up = False
            session.dispatch(Connected(generation=self._generation.number))
            session.checkpoints.loaded(header.step, header.lineage, applied=applied, ignored=ignored)
