"""Resume a rank from a checkpoint: it warms up and restores like a replacement, and all other ranks do the same."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable
from typing import NoReturn

from torch.optim import Optimizer

from keepstep.checkpoint.manifest import TRANSPARENT, CheckpointError, DamagedError
from keepstep.checkpoint.reader import PartReader
from keepstep.core.checkpoints.types import CHANGES_FLAG
from keepstep.core.worker.events import Connected
from keepstep.errors import KeepstepError
from keepstep.transparent import clocks, launch, loaders, sandbox
from keepstep.transparent.capture import CommitPoint, ScriptState
from keepstep.transparent.changes import broadcast_paths
from keepstep.transparent.changes.adaptation import RecordAdaptation
from keepstep.transparent.changes.report import RateReport
from keepstep.transparent.changes.review import SetupCauses
from keepstep.transparent.checkpointing import identity
from keepstep.transparent.checkpointing.contents import StoredTensors
from keepstep.transparent.checkpointing.libraries import held_libraries
from keepstep.transparent.checkpointing.mirror_copy import MIRROR, stored_mirror
from keepstep.transparent.checkpointing.parts import record_codec
from keepstep.transparent.checkpointing.start import StoredRank, with_advice
from keepstep.transparent.journal import interception
from keepstep.transparent.mirroring.sources import MirrorSource
from keepstep.transparent.records import CommitRecord
from keepstep.transparent.recovery import RecoveryThread
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.snapshot import decode, is_user_module
from keepstep.transparent.snapshot.images.image import without_data
from keepstep.transparent.warmup import Restored, WarmUp
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.mirror.rebuild import RebuildError
from keepstep.worker.tensors import serialization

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


class Resumption:
    """A rank of a fresh generation, until it holds the state in `stored`. `on_restored` then gets the record."""

    def __init__(
        self,
        session: TransparentSession,
        script: ScriptState,
        recovery: RecoveryThread,
        stored: StoredRank,
        observer: identity.IdentityObserver,
        on_restored: Callable[[CommitRecord, Optimizer, RateReport | None], None],
    ) -> None:
        self._session = session
        self._script = script
        self._recovery = recovery
        self._generation = session.machine.generation
        self._stored = stored
        self._observer = observer
        self._on_restored = on_restored
        self._warm_up = WarmUp(script)
        self._mirror: MirrorSource | None = None
        self._inexact_reasons = list(stored.header.doubts)
        record = record_codec(stored.key, stored.header.rank).decode(stored.record)
        # The clocks were set before the script's first line. From the saved reading, a restore would count the queue.
        state = dataclasses.replace(record.state, clocks=clocks.read())
        route = dataclasses.replace(record.route, files=stored.history)
        self._record = CommitRecord(state, route, segment_history=record.segment_history)
        self._first_heaps: dict[str, tuple[bytes, ...]] = {}
        self._old_settings = contextlib.ExitStack()
        self._new_directories: list[str] = []
        self._removed_settings: list[str] = []
        self._rate_report: RateReport | None = None  # on rank 0, once changes have been applied
        self._check_identity()
        edits = observer.edits(stored.header.identity)
        merges = session.checkpoints.applies_changes or not all(edit.is_cosmetic for edit in edits.values())
        self._adaptation: RecordAdaptation | None = None
        if edits or (merges and record.route.first_heaps):
            self._adaptation = RecordAdaptation(
                self._record, edits, script.tensors.capture.constant_row, merges=merges
            )
            script.collectives.rename_results(self._adaptation.results)
            if merges:
                overridden = self._adaptation.results.overridden
                broadcast_paths.current = broadcast_paths.BroadcastPaths(stored.inputs.texts, overridden)
        if merges and observer.changes(stored.header.identity):  # a restart would fail in the same way
            session.checkpoints.on_warm_up_error = lambda error: self._reject(_SETUP_FAILED.format(error))
        script.tensors.restore.learn_replicas(record.state.tensors)
        script.collectives.load_results(record.route.setup_results)

    def fail(self, reason: str, *, retry: bool = False) -> None:
        """End the job. With `retry`, the script has raised an error, which is handled like any other in a setup."""
        if not retry:
            self._reject(f"its snapshot cannot be restored: {reason}")
        self._session.log(f"the script failed while it ran alone, to resume from {self._stored.reader.path}")

    def at_commit_point(self, point: CommitPoint) -> Restored | None:
        """Continue the warm-up, or end it. Returns None if the script must apply its update as usual."""
        self._check_identity()
        try:
            captured = self._warm_up.arrive(point)
            self._first_heaps.setdefault(captured.state.site, without_data(captured.state.heap))
            if self._adaptation is not None:
                self._adaptation.arrive(point, captured, self._warm_up.waypoint, self._causes())
                self._record = self._adaptation.record
            if self._warm_up.obstacles(self._record.state):
                return self._warm_up.continue_towards(point, self._record)
            restored = self._restore(point)
        except KeepstepError as error:
            cause = error.__cause__ if isinstance(error, RebuildError) else error
            if isinstance(cause, CheckpointError):
                self._session.checkpoints.reject(str(cause), damaged=isinstance(cause, DamagedError))
            self._session.exit_if_storage_failed(error)
            self._reject(f"its snapshot cannot be restored: {error}")
        self._connect(*self._settle_changes(point.optimizer))
        if not restored.update_due:
            self._resume(point.optimizer)
        elif self._adaptation is not None:
            self._old_settings = self._adaptation.use_old_settings(point.optimizer)
        return restored

    def after_update(self, optimizer: Optimizer) -> None:
        """End a commit point whose update was due after the restore."""
        tensors = self._script.tensors
        assert self._mirror is not None
        tensors.after_update(optimizer)
        if reason := self._mirror.why_inexact(tensors.mirroring.mirrored_optimizers()):
            self._inexact_reasons.append(reason)
        self._old_settings.close()
        self._resume(optimizer)

    def _causes(self) -> SetupCauses:
        inputs = self._stored.inputs
        own_files = inputs.own_files(sandbox.changed_inputs(), self._session.checkpoints.directory)
        return SetupCauses(requests=inputs.requests(), own_files=own_files)

    def _check_identity(self) -> None:
        self._observer.note_modules(is_user_module)
        changes = self._observer.changes(self._stored.header.identity, with_changes=self._stored.with_changes)
        if any(change.library for change in changes):
            states = [self._record.state, *(waypoint.start for waypoint in self._record.route.waypoints)]
            held = held_libraries(decode(state.heap) for state in states)
            changes = [change for change in changes if change.library in (None, *held)]
        if changes:
            self._reject(identity.explain(changes))

    def _reject(self, reason: str) -> NoReturn:
        self._session.checkpoints.reject(with_advice(reason, self._stored.reader), damaged=False)

    def _restore(self, point: CommitPoint) -> Restored:
        session, stored, header = self._session, self._stored, self._stored.header
        if self._adaptation is not None and self._adaptation.has_new_paths:
            self._new_directories = sandbox.keep_new_directories()
        resumed = process_inputs().end_resume(self._record.route.held_files)
        self._removed_settings = resumed.removed_settings
        self._inexact_reasons += resumed.data_changes[:_MAX_LISTED]
        session.exit_if_sandbox_is_damaged()
        notices = sandbox.leave()
        interception.install()
        launch.end_warm_up()
        for notice in notices:
            session.log(notice)
        restored = self._warm_up.restore(point, self._record.state)
        self._inexact_reasons.append(restored.inexact_reason)
        self._check_identity()  # the restore has imported the libraries that the script needed later
        if MIRROR in header.contents:
            tensors = self._script.tensors
            source = stored_mirror(stored.reader, header, stored.key)
            if isinstance(source, MirrorSource):
                self._mirror = source
                tensors.restore.rebuild(source)
                return dataclasses.replace(restored, update_due=True)
            self._inexact_reasons += tensors.restore.receive_stored(source)
            self._inexact_reasons.append(source.why_inexact(tensors.mirroring.mirrored_optimizers()) or "")
            return restored
        values = serialization.from_bytes(stored.values)
        served_tensors = StoredTensors(header.contents["cuts"], values, stored.reader.tensors)
        self._inexact_reasons += self._script.tensors.restore.receive_stored(served_tensors)
        return restored

    def _resume(self, optimizer: Optimizer) -> None:
        doubts = [
            *self._inexact_reasons,
            loaders.after_restore(),
            identity.why_rounding_may_differ(self._stored.header.identity),
        ]
        if reasons := "; ".join(filter(None, doubts)):
            self._session.log(f"warning: the resumed job may not be bit-identical: {reasons}")
        self._on_restored(self._record, optimizer, self._rate_report)
        self._recovery.start()

    def _settle_changes(self, optimizer: Optimizer) -> tuple[list[str], list[str]]:
        """Complete the record for this run. Returns the changes that have taken effect, and those that have not."""
        session, saved = self._session, self._stored.header.identity
        changes, inputs = self._stored.inputs.finish()
        changes += self._observer.named_file_changes(saved)
        changes += [
            f"the file {name} is no longer read, because it is gone" for name in self._removed_settings
        ]
        applied, ignored = (changes, []) if session.checkpoints.applies_changes else ([], changes)
        if self._adaptation is not None:
            self._script.collectives.rename_results(None)
            broadcast_paths.current = None
            self._record, (merged, kept) = self._adaptation.finish(), self._adaptation.changes(optimizer)
            applied, ignored = applied + merged, ignored + kept
            if applied and self._stored.header.rank == 0:
                with self._adaptation.use_old_settings(optimizer):
                    self._rate_report = RateReport(optimizer, session.log)
        elif applied:
            self._reject(_CANNOT_MERGE.format(applied[0]))
        # Release 0.2.0 kept none. Those of an unchanged script's warm-up stand in.
        first_heaps = self._record.route.first_heaps or ({} if changes else self._first_heaps)
        history = History.decode(self._record.route.files)
        history = dataclasses.replace(history, directories=(*history.directories, *self._new_directories))
        route = dataclasses.replace(
            self._record.route,
            inputs=inputs,
            files=history.encode(),
            held_files=b"{}",
            first_heaps=first_heaps,
        )
        self._record = dataclasses.replace(self._record, route=route)
        if self._stored.header.rank == 0 and (upgrades := self._observer.version_changes(saved)):
            session.log(f"resuming with other versions: {'; '.join(change.text for change in upgrades)}")
        return applied, ignored

    def _connect(self, applied: list[str], ignored: list[str]) -> None:
        """Connect the script's groups as in a recovery in which every log is empty."""
        session, collectives, header = self._session, self._script.collectives, self._stored.header
        assert self._generation is not None
        collectives.go_live()
        try:
            collectives.connect(self._generation)
            collectives.start_replay(collectives.agree(self._generation, header.step, keeps=False))
        except (RuntimeError, OSError, KeepstepError) as error:
            session.groups.abort(f"setup: {error}")
            session.await_restart()
        with session.lock:
            session.groups.set_state(place=ScriptPlace.STEP)
            session.warming_up = False
            session.dispatch(Connected(generation=self._generation.number))
            session.checkpoints.loaded(header.step, header.lineage, applied=applied, ignored=ignored)
