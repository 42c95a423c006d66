"""Resume a rank from a checkpoint: it warms up and restores like a replacement, and all other ranks do the same."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import NoReturn

from torch.optim import Optimizer

from keepstep.checkpoint.manifest import TRANSPARENT, CheckpointError, DamagedError
from keepstep.checkpoint.reader import PartReader
from keepstep.core.worker.events import Connected
from keepstep.errors import KeepstepError
from keepstep.transparent import launch, loaders, sandbox
from keepstep.transparent.capture import CommitPoint, ScriptState
from keepstep.transparent.checkpointing import identity
from keepstep.transparent.checkpointing.contents import StoredTensors
from keepstep.transparent.checkpointing.mirror_copy import MIRROR, stored_mirror
from keepstep.transparent.checkpointing.parts import record_codec
from keepstep.transparent.checkpointing.start import StoredRank, with_advice
from keepstep.transparent.journal import interception
from keepstep.transparent.mirroring.sources import MirrorSource
from keepstep.transparent.records import CommitRecord
from keepstep.transparent.recovery import RecoveryThread
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.snapshot import is_user_module
from keepstep.transparent.warmup import Restored, WarmUp
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.mirror.rebuild import RebuildError
from keepstep.worker.tensors import serialization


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
        on_restored: Callable[[CommitRecord, Optimizer], None],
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
        self._check_identity()
        record = record_codec(stored.key, stored.header.rank).decode(stored.record)
        self._record = CommitRecord(record.state, dataclasses.replace(record.route, files=stored.history))
        script.tensors.learn_replicas(record.state.tensors)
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
            self._warm_up.arrive(point)
            if self._warm_up.obstacles(self._record.state):
                return self._warm_up.continue_towards(point, self._record)
            restored = self._restore(point)
        except KeepstepError as error:
            cause = error.__cause__ if isinstance(error, RebuildError) else error
            if isinstance(cause, CheckpointError):
                self._session.checkpoints.reject(str(cause), damaged=isinstance(cause, DamagedError))
            self._reject(f"its snapshot cannot be restored: {error}")
        self._connect()
        if not restored.update_due:
            self._resume(point.optimizer)
        return restored

    def after_update(self, optimizer: Optimizer) -> None:
        """End a commit point whose update was due after the restore."""
        tensors = self._script.tensors
        assert self._mirror is not None
        tensors.after_update(optimizer)
        self._inexact_reasons.append(self._mirror.verify(tensors.mirrored_optimizers()))
        self._resume(optimizer)

    def _check_identity(self) -> None:
        self._observer.note_modules(is_user_module)
        if changes := self._observer.changes(
            self._stored.header.identity, with_changes=self._stored.with_changes
        ):
            self._reject(identity.explain(changes))

    def _reject(self, reason: str) -> NoReturn:
        self._session.checkpoints.reject(with_advice(reason, self._stored.reader), damaged=False)

    def _restore(self, point: CommitPoint) -> Restored:
        session, stored, header = self._session, self._stored, self._stored.header
        notices = sandbox.leave()
        interception.install()
        launch.end_warm_up()
        for notice in notices:
            session.log(notice)
        restored = self._warm_up.restore(point, self._record.state)
        self._inexact_reasons.append(restored.inexact_reason)
        self._check_identity()  # the restore has imported the libraries that the script needed later
        if MIRROR in header.contents:
            self._mirror = stored_mirror(stored.reader, header.contents[MIRROR])
            self._script.tensors.rebuild(self._mirror)
            return dataclasses.replace(restored, update_due=True)
        values = serialization.from_bytes(stored.values)
        served_tensors = StoredTensors(header.contents["cuts"], values, stored.reader.tensors)
        self._inexact_reasons += self._script.tensors.receive_stored(served_tensors)
        return restored

    def _resume(self, optimizer: Optimizer) -> None:
        doubts = [
            *self._inexact_reasons,
            loaders.after_restore(),
            identity.hardware_change(self._stored.header.identity),
        ]
        if reasons := "; ".join(filter(None, doubts)):
            self._session.log(f"warning: the resumed job may not be bit-identical: {reasons}")
        self._on_restored(self._record, optimizer)
        self._recovery.start()

    def _compare_inputs(self) -> list[str]:
        """Name the setup's changed inputs, and put those that are in effect into the record."""
        changes, inputs = self._stored.inputs.finish()
        self._record = dataclasses.replace(
            self._record, route=dataclasses.replace(self._record.route, inputs=inputs)
        )
        return changes + self._observer.named_file_changes(self._stored.header.identity)

    def _connect(self) -> None:
        """Connect the script's groups as in a recovery in which every log is empty."""
        session, collectives, header = self._session, self._script.collectives, self._stored.header
        assert self._generation is not None
        changes = self._compare_inputs()
        applied, ignored = (changes, []) if session.checkpoints.applies_changes else ([], changes)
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
