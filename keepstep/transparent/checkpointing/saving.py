"""Save a live rank: right after an update in the background, or as the job's last act while a rank is missing."""

from __future__ import annotations

import dataclasses
import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch

from keepstep import clock, gpu_waits
from keepstep.checkpoint.export import ExportNotes
from keepstep.checkpoint.manifest import CheckpointError
from keepstep.checkpoint.pieces import Piece, stage
from keepstep.checkpoint.writer import Buffer, CheckpointPart, write_part
from keepstep.core.replicas.comparison import list_names
from keepstep.transparent.capture import CommitPoint, ScriptState
from keepstep.transparent.census.service import Census
from keepstep.transparent.checkpointing import contents, parts
from keepstep.transparent.checkpointing.header import LACKS_CHANGE
from keepstep.transparent.checkpointing.identity import IdentityObserver
from keepstep.transparent.checkpointing.mirror_copy import copy_mirror
from keepstep.transparent.checkpointing.models import Models
from keepstep.transparent.checkpointing.own_checkpoints import UPDATES
from keepstep.transparent.checkpointing.parts import StagedRank
from keepstep.transparent.checkpointing.recognition import count_updates
from keepstep.transparent.checkpointing.secondary import secondary_weights
from keepstep.transparent.checkpointing.storage_history import StorageHistory
from keepstep.transparent.loaders.copies import keeper
from keepstep.transparent.process import launch
from keepstep.transparent.records import CommitRecord, RecordCodec
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.snapshot import is_user_module
from keepstep.transparent.snapshot.modules import loaded_files
from keepstep.transparent.takeover.early_abort import EarlyAbort
from keepstep.transparent.tensors.restoring.rebuild import is_mirrored, left_to_peers
from keepstep.transparent.tensors.serving.served_state import ServedTensors
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.backup.buffers import BufferClient
from keepstep.worker.process import stop_signal
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.session.part_writer import PartWriter
from keepstep.worker.session.recovery.fetch import fetch_record
from keepstep.worker.tensors import serialization

NOT_CAPTURED = "Keepstep cannot capture the script's state at this step; see why the job is not protected"
_ONLY_ON_LOST_RANK = (
    "it was lost before this save, and no survivor could name those that only it had, such as a weight average. "
    "Export an earlier checkpoint, or resume and save again."
)


class SnapshotCheckpointer:
    """The checkpoints of one rank. Without --checkpoint-dir, it does nothing. Only `save` raises.

    Attributes:
        observer: Collects the script's identity.
    """

    def __init__(
        self,
        session: TransparentSession,
        script: ScriptState,
        census: Census,
        rank: int,
        early_abort: EarlyAbort,
    ) -> None:
        self._session, self._script, self._census, self._rank = session, script, census, rank
        self._early_abort = early_abort
        self._control = session.checkpoints
        self._writer = PartWriter(session, Phase.WAITING)
        self._models = Models()
        self._record: CommitRecord | None = None  # of the last commit point whose barrier was passed
        self._inexact_reasons: list[str] = []
        self._module_count = 0
        self.observer = IdentityObserver(launch.original())
        if self._control.enabled:
            self._control.emergency_saver = self
            self.observer.note_modules(is_user_module)

    # ---- the training thread --------------------------------------------------------------------

    def inspect(self, point: CommitPoint) -> None:
        """Call at each commit point, also in a warm-up, to keep track of the script's models and modules."""
        if not self._control.enabled:
            return
        input_recorder.stop()
        try:
            self._models.note(point)
            self.observer.note_loaded_files(loaded_files)
            if len(sys.modules) != self._module_count:
                self._module_count = len(sys.modules)
                self.observer.note_modules(is_user_module)
        except Exception:  # a checkpoint can be resumed without the tensors' names
            self._session.log_exception("cannot inspect the script for checkpoints:")

    def with_identity(self, record: CommitRecord) -> CommitRecord:
        """Return `record` with what the agents need to save it, unless a resumed script would stop again."""
        if not self._control.enabled or stop_signal.recently_handled():
            return record
        try:
            return dataclasses.replace(record, identity=self.observer.encoded())
        except Exception:  # a recovery does not need it, and a save reports that it is missing
            return record

    def committed(self, record: CommitRecord | None) -> None:
        """Call once the commit barrier is passed, or `record` is restored. It is None if the capture failed."""
        if self._control.enabled:
            self._record, self._inexact_reasons = record, []
            self._models.committed()
            if record is not None and self._control.due:
                if missed := self._script.heap.scan_all():
                    self._inexact_reasons.append(LACKS_CHANGE + list_names(missed))
                # These are variables of libraries, of which many are caches.
                if in_libraries := self._census.missed_by(record.state.step):
                    self._inexact_reasons.append(
                        f"the snapshot may lack a change in {list_names(in_libraries)}"
                    )

    def updated(self) -> None:
        """Call right after an update. Starts the save that is due, and blocks if the job stops after it."""
        if self._control.due:
            self._writer.save(self._stage_own)

    def finish(self) -> None:
        """Wait for the last write, at the end of the script."""
        self._writer.wait()

    def _stage_own(self, should_copy: Callable[[int], bool]) -> Callable[[], CheckpointPart]:
        with self._script.tensors.serving.served_tensors() as served_tensors:
            copy = should_copy(
                sum(piece.nbytes for piece in served_tensors.pieces.values()) if served_tensors else 0
            )
            staged = self._stage(self._rank, self._record, served_tensors, copy=copy)
        keeper.pin(staged.record.buffers)
        return functools.partial(self._part_with_pins, staged)

    def _part_with_pins(self, staged: StagedRank) -> CheckpointPart:
        part = staged.part(self._control.directory)

        def files() -> Iterator[tuple[str, Buffer]]:
            try:
                yield from part.files
            finally:
                keeper.pin(())

        return dataclasses.replace(part, files=files())

    def _stage(
        self,
        rank: int,
        record: CommitRecord | None,
        served_tensors: ServedTensors | None,
        *,
        copy: bool,
        is_emergency: bool = False,
    ) -> StagedRank:
        """Pair `record` with this worker's tensors. Any thread. Raises CheckpointError."""
        tensors = self._script.tensors
        if record is None or served_tensors is None:
            raise CheckpointError(NOT_CAPTURED)
        if problem := parts.why_incomplete(served_tensors, record):
            raise CheckpointError(problem)
        named, notes = self._models.names(tensors.mirroring.mirrored_optimizers())
        history = self._history()
        for entry in secondary_weights(self._models, named, history, notes):
            named.append(entry)
            if is_emergency and not history.has_committed_value(entry.tensor):
                notes.ahead += entry.paths
        found = contents.split(
            served_tensors.pieces, tensors.layout, named, served_tensors.originals, history.content
        )
        notes.absent += found.absent
        pieces = stage(
            found.tensors,
            paths=found.paths,
            groups=found.groups,
            positions=found.positions,
            trained=found.trained,
            rank=rank,
            copy=copy,
        )
        if torch.cuda.is_initialized():
            torch.cuda.current_stream().synchronize()  # the writer's thread reads on another stream
        return self._staged(
            rank,
            record,
            pieces,
            {"cuts": found.cuts, UPDATES: count_updates()},
            notes,
            serialization.to_bytes(served_tensors.values),
        )

    def _history(self) -> StorageHistory:
        assert self._record is not None
        return StorageHistory(self._script.tensors, self._record.state.tensors)

    def _staged(
        self,
        rank: int,
        record: CommitRecord,
        pieces: list[Piece],
        described: dict[str, Any],
        notes: ExportNotes,
        values: bytes = b"",
    ) -> StagedRank:
        if name := stop_signal.recently_handled():
            raise CheckpointError(f"the script has handled {name}, and would stop again when it is resumed")
        if rank != self._rank and self._history().lacks_tensors_of(record.state.tensors):
            notes.problem = notes.problem or _ONLY_ON_LOST_RANK
        return StagedRank(
            rank=rank,
            lineage=self._session.machine.lineage.digest,
            record=record,
            pieces=pieces,
            values=values,
            contents=described,
            identity=self.observer.identity(record.route.inputs),
            buffers=BufferClient(self._session.directory),
            doubts=self._inexact_reasons,
            notes=notes,
        )

    # ---- the EmergencySaver of `CheckpointControl` ----------------------------------------------

    def position(self, missing: tuple[int, ...] = ()) -> tuple[int, str] | None:
        """Return the committed steps and their lineage, if this worker can save them."""
        session, machine = self._session, self._session.machine
        with session.lock:
            clock.wait_for(session.lock, lambda: not machine.masked, self._control.timeout_s)
        self._early_abort.before_emergency_save()
        with session.lock:
            record, lineage = self._record, machine.lineage
            if record is None or not machine.has_state or record.state.step + 1 != lineage.step:
                return None
            if not session.retries_exceptions:  # its update may have raised halfway
                return None
        return lineage.step, lineage.digest

    def save(self, name: str, rank: int) -> int:
        """Write the part of `rank`, which is this worker's or that of a rank which cannot write its own."""
        directory, tensors = self._control.directory, self._script.tensors
        self._writer.join()
        record = self._record if rank == self._rank else self._fetch(rank)
        assert record is not None  # `position` has found it
        with tensors.serving.served_tensors() as served_tensors:
            if served_tensors is not None and parts.completes(served_tensors, record):
                problem = parts.why_incomplete(served_tensors, record) or served_tensors.why_damaged()
                if not problem:
                    with gpu_waits.watched():
                        staged = self._stage(rank, record, served_tensors, copy=False, is_emergency=True)
                    size_bytes = write_part(directory / name, staged.part(directory))
                    if not served_tensors.is_valid():  # the script runs until it needs a collective
                        raise CheckpointError("the script wrote a tensor while it was being saved")
                    if problem := served_tensors.why_damaged():
                        raise CheckpointError(problem)
                    return size_bytes
                if not is_mirrored(record.state.tensors):
                    raise CheckpointError(problem)
            shared, served = (
                left_to_peers(record.state.tensors),
                served_tensors.pieces if served_tensors else {},
            )
            pieces, described, notes = copy_mirror(
                self._session, rank, self._models, tensors.mirroring.mirrored_optimizers(), shared, served
            )
            if rank == self._rank:  # replaying a mirror gives only what the optimizers hold
                named, _ = self._models.names(tensors.mirroring.mirrored_optimizers())
                for entry in secondary_weights(self._models, named, self._history(), notes):
                    notes.absent += entry.paths
            return write_part(
                directory / name, self._staged(rank, record, pieces, described, notes).part(directory)
            )

    def _fetch(self, rank: int) -> CommitRecord:
        session = self._session
        answer = fetch_record(session, rank, session.machine.lineage.digest)
        if answer.data is None:
            raise CheckpointError(f"rank {rank} has no snapshot: {answer.detail}")
        return RecordCodec(session.identity.token, session.identity.job, rank).decode(answer.data)
