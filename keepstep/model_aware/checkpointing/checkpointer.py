"""Connect the model-aware training loop to checkpoints: resume before the first step, and save at boundaries."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from keepstep.checkpoint.background import describe_error
from keepstep.checkpoint.manifest import MODEL_AWARE, CheckpointError, DamagedError
from keepstep.checkpoint.reader import PartReader
from keepstep.checkpoint.writer import CheckpointPart
from keepstep.core.text import counted
from keepstep.errors import UsageError, WireError
from keepstep.model_aware.checkpointing.capture import CheckpointCapture
from keepstep.model_aware.checkpointing.emergency_save import ModelAwareEmergencySaver
from keepstep.model_aware.checkpointing.resizing import ResizedPart
from keepstep.model_aware.checkpointing.resume import load_part
from keepstep.model_aware.checkpointing.saved_state import VALUES_BLOB, SavedRankState
from keepstep.model_aware.loaders.base import DataCursor
from keepstep.model_aware.mirroring.rank_mirror import ModelAwareMirror
from keepstep.model_aware.recovery.state_sync import SetPosition
from keepstep.model_aware.recovery.warmup import steps_needed
from keepstep.model_aware.replicas.checker import ReplicaChecker
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.process.inputs.job_times import JobTimes
from keepstep.worker.process.inputs.resume_check import ResumeCheck, why_refused
from keepstep.worker.process.timers.table import for_new_job, script_timers
from keepstep.worker.session.part_writer import PartWriter
from keepstep.worker.tensors.tensors import local_part

# Rewinds the rank to the start of its step, and returns its data cursor and final barrier count.
StepStart = Callable[[], tuple[dict[str, Any] | None, int]]


class Checkpointer:
    """Saves and loads this rank's parts, on the training thread. It does nothing without `--checkpoint-dir`."""

    def __init__(
        self,
        session: ModelAwareSession,
        recorder: StateRecorder,
        replicas: ReplicaChecker,
        mirror: ModelAwareMirror,
        *,
        set_position: SetPosition,
        step_start: StepStart,
        cursor: DataCursor | None = None,
    ) -> None:
        self._session = session
        self._control = session.checkpoints
        self._recorder = recorder
        self._replicas = replicas
        self._set_position = set_position
        self._cursor = cursor
        self.removed_files: list[str] = []  # those of the checkpoint that `resume` has loaded
        self._writer = PartWriter(session, Phase.ASIDE)
        if self._control.enabled:
            self._capture = CheckpointCapture(session, recorder)
            self._first_step = steps_needed()  # before it, DDP has not chosen its buckets
            self._control.emergency_saver = ModelAwareEmergencySaver(
                session, self._capture, replicas, mirror, step_start, self._first_step
            )

    # ---- resuming -------------------------------------------------------------------------------

    @script_timers.held()
    def resume(self, undo_files: Callable[[Path, int], None] = lambda checkpoint, step: None) -> bool:
        """Load the checkpoint that the job starts from. Returns False if there is none, and never if it fails.

        Args:
            undo_files: Gets the checkpoint and its step, once this rank has accepted it.
        """
        session, control = self._session, self._control
        if session.warming_up or (path := control.to_load) is None:
            return False
        assert session.rank is not None
        settings = self._capture.settings
        try:
            reader = PartReader(path, session.rank, world_size=None, mode=MODEL_AWARE)
            saved_ranks = reader.manifest.world_size
            set_position = functools.partial(self._continue_epoch, saved_ranks)
            try:
                resized = (
                    ResizedPart(reader, session, self._cursor) if saved_ranks != session.world_size else None
                )
                load_part(resized or reader, session.protected, self._recorder, self._replicas, set_position)
                saved = SavedRankState.from_bytes((resized or reader).blob(VALUES_BLOB))
                settings.resume(
                    saved.setup,
                    apply=control.applies_changes,
                    resized=resized is not None,
                    epochs=None if self._cursor is None else self._cursor.epoch_resize,
                )
            except UsageError as error:
                misfit = "does not fit this script"
                if saved_ranks != session.world_size:
                    misfit = f"was saved by {counted(saved_ranks, 'rank')} and does not load on {session.world_size}"
                reason = f"{path} {misfit}: {str(error).rstrip('.')}. {reader.how_to_load}"
                control.reject(reason, damaged=False)
        except (CheckpointError, WireError) as error:
            control.reject(str(error), damaged=isinstance(error, DamagedError))
        if resized is None:  # a resize changes the result anyway
            control.reject_if_wrong(session.protected.inexact.wrong)
        # The resume warns of what it lacks, and no later recovery is to blame for that.
        session.protected.inexact.wrong = None
        # A new rank has only another rank's setup to compare its own with.
        if session.rank < saved_ranks:
            self._refuse_changes()
        undo_files(path, reader.step)
        if not control.is_rollback:
            self._recorder.timers = for_new_job(self._recorder.timers)
        script_timers.restore(self._recorder.timers)
        control.loaded(reader.step, reader.lineage, applied=settings.applied, ignored=settings.ignored)
        if resized is not None:
            self._first_step += reader.step
            for warning in resized.warnings:
                session.log(f"warning: {warning}")
        if reasons := "; ".join(session.protected.inexact.reasons()):
            session.log(f"warning: training resumes from {path.name}, but not bit-exactly: {reasons}")
        self.removed_files = saved.removed_files
        return True

    def _refuse_changes(self) -> None:
        """End the job if the user has changed the setup, and has not asked to apply that."""
        control = self._control
        launch = input_recorder.launch_details()
        check = ResumeCheck(
            launch.directory,
            JobTimes.read(control.directory),
            launched_ns=launch.launched_ns,
            is_rollback=control.is_rollback,
        )
        if reason := why_refused(check.made_by_user(self._capture.settings.unapplied)):
            control.reject(reason, damaged=False)

    def _continue_epoch(
        self, saved_ranks: int, step: int, cursor: dict[str, Any] | None, final_barriers: int, *, own: bool
    ) -> None:
        """Move the loop to a saved position, which may be of another world size or batch size."""
        session = self._session
        if self._cursor is not None and cursor is not None:
            log = session.log if session.rank == 0 else lambda text: None
            cursor = self._cursor.resized(cursor, saved_ranks, session.world_size, log)
        self._set_position(step, cursor, final_barriers, own=own)

    # ---- saving ---------------------------------------------------------------------------------

    def add_state_layout(self) -> None:
        """Describe the rank's state in its replay log, before that is sent for the last time."""
        replay_log = self._session.groups.replay_log
        if self._control.enabled and replay_log is not None:
            try:
                replay_log.state_layout = self._capture.state_layout().to_bytes()
            except Exception as error:  # training continues
                self._session.log(f"warning: no other rank can save this one: {describe_error(error)}")

    def encode(self, pending: int, *, final: bool) -> int:
        """Return this rank's contribution to the commit barrier, which may request a save."""
        if not self._control.enabled:
            return pending
        early = self._session.machine.step_count + 1 < self._first_step
        return self._control.encode(pending, final=final or early)

    def save(self, cursor: dict[str, Any] | None) -> None:
        """Start the save that is due. Call at a step boundary, after the state record is written."""
        self._writer.save(functools.partial(self._stage, cursor))
        self._session.segment.enter(Phase.BETWEEN)

    def _stage(self, cursor: dict[str, Any] | None, should_copy: Callable[[int], bool]) -> CheckpointPart:
        session = self._session
        assert session.rank is not None
        state, tensors = self._capture.state(cursor, 0), self._capture.tensors()
        copy = should_copy(sum(local_part(tensor).nbytes for tensor in tensors.values()))
        pieces = self._capture.pieces(tensors, state.state_tensors, copy=copy)
        if not copy and torch.cuda.is_initialized():
            torch.cuda.current_stream().synchronize()  # the writer's thread reads on another stream
        return self._capture.part(
            session.rank, session.machine.lineage, state, pieces, self._recorder.whole_record()
        )

    def wait(self) -> None:
        """Wait for the running write, until the checkpoint timeout or a failure."""
        self._writer.wait(until=lambda: self._session.needs_recovery)
