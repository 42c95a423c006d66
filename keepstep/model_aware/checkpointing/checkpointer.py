"""Connect the model-aware training loop to checkpoints: resume before the first step, and save at boundaries."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from typing import Any

from keepstep.checkpoint.background import BackgroundWriter, describe_error
from keepstep.checkpoint.manifest import MODEL_AWARE, CheckpointError, DamagedError
from keepstep.checkpoint.reader import PartReader
from keepstep.checkpoint.writer import write_part
from keepstep.errors import UsageError, WireError
from keepstep.inputs.host_memory import has_room_for_copies, read_host_memory
from keepstep.model_aware.checkpointing.capture import Capture
from keepstep.model_aware.checkpointing.rescue import Rescue
from keepstep.model_aware.checkpointing.resume import load_part
from keepstep.model_aware.mirroring.rank_mirror import RankMirror
from keepstep.model_aware.recovery.state_sync import SetPosition
from keepstep.model_aware.recovery.warmup import steps_needed
from keepstep.model_aware.replicas.checker import ReplicaChecker
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state.recorder import Recorder
from keepstep.wire.shared_memory import Phase
from keepstep.worker.tensors.tensors import local_part

POLL_S = 0.1

# Rewinds the rank to the start of its step, and returns its data cursor and final barrier count.
StepStart = Callable[[], tuple[dict[str, Any] | None, int]]


class Checkpointer:
    """Saves and loads this rank's parts, on the training thread. It does nothing without `--checkpoint-dir`."""

    def __init__(
        self,
        session: ModelAwareSession,
        recorder: Recorder,
        replicas: ReplicaChecker,
        mirror: RankMirror,
        *,
        set_position: SetPosition,
        step_start: StepStart,
    ) -> None:
        self._session = session
        self._control = session.checkpoints
        self._recorder = recorder
        self._replicas = replicas
        self._set_position = set_position
        self._writer = BackgroundWriter()
        self._deadline_s = 0.0  # of the running write
        self._warned_of_memory = False
        if self._control.enabled:
            self._capture = Capture(session, recorder)
            self._first_step = steps_needed()  # before it, DDP has not chosen its buckets
            self._control.rescuer = Rescue(
                session, self._capture, replicas, mirror, step_start, self._first_step
            )

    # ---- resuming -------------------------------------------------------------------------------

    def resume(self) -> bool:
        """Load the checkpoint that the job starts from. Returns False if there is none, and never if it fails."""
        session, control = self._session, self._control
        if session.warming_up or (path := control.to_load) is None:
            return False
        assert session.rank is not None
        try:
            reader = PartReader(path, session.rank, world_size=session.world_size, mode=MODEL_AWARE)
            try:
                load_part(reader, session.protected, self._recorder, self._replicas, self._set_position)
            except UsageError as error:
                reason = f"{path} does not fit this script: {str(error).rstrip('.')}. {reader.how_to_load}"
                control.reject(reason, damaged=False)
        except (CheckpointError, WireError) as error:
            control.reject(str(error), damaged=isinstance(error, DamagedError))
        control.loaded(reader.step, reader.lineage)
        if reasons := "; ".join(session.protected.inexact.reasons()):
            session.log(f"warning: training resumes from {path.name}, but not bit-exactly: {reasons}")
        return True

    # ---- saving ---------------------------------------------------------------------------------

    def add_outline(self) -> None:
        """Describe the rank's state in its replay log, before that is sent for the last time."""
        replay_log = self._session.groups.replay_log
        if self._control.enabled and replay_log is not None:
            try:
                replay_log.outline = self._capture.outline().to_bytes()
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
        session, control = self._session, self._control
        rank, began_s = session.rank, time.monotonic()
        assert rank is not None
        name = control.begin(session.machine.step_count, session.machine.lineage.digest)

        def done(size_bytes: int, error: str, stall_s: float) -> None:
            control.written(name, rank, bytes=size_bytes, stall_s=stall_s, error=error)

        if control.stopping:
            self.wait()
        session.segment.enter(Phase.ASIDE)
        try:
            if self._writer.busy:  # saves must not queue up, each with a copy of the state
                raise CheckpointError("the previous checkpoint is still being written")
            state, tensors = self._capture.state(cursor, 0), self._capture.tensors()
            copy = self._has_room(sum(local_part(tensor).nbytes for tensor in tensors.values()))
            pieces = self._capture.pieces(tensors, state.state_tensors, copy=copy)
            part = self._capture.part(
                rank, session.machine.lineage, state, pieces, self._recorder.whole_record()
            )
            size_bytes = 0 if copy else write_part(control.directory / name, part)
        except Exception as error:  # a failed save must not stop training
            done(0, describe_error(error), time.monotonic() - began_s)
        else:
            report = functools.partial(done, stall_s=time.monotonic() - began_s)
            if copy:
                self._deadline_s = began_s + control.timeout_s
                self._writer.start(control.directory / name, part, report)
            else:
                report(size_bytes, "")
            del part, pieces
        control.hold()
        session.segment.enter(Phase.BETWEEN)

    def _has_room(self, size_bytes: int) -> bool:
        """Return whether all ranks on this node can copy this much to host memory at once."""
        if has_room_for_copies(size_bytes):
            return True
        if not self._warned_of_memory:
            self._warned_of_memory = True
            self._session.log(
                f"warning: training pauses while checkpoints are written, because a copy needs {size_bytes >> 20} "
                f"MiB of host memory per rank and {read_host_memory().available_bytes >> 20} MiB are free"
            )
        return False

    def wait(self) -> None:
        """Wait for the running write, until the checkpoint timeout or a failure."""
        if self._writer.wait(0):
            return
        session = self._session
        phase = session.segment.phase
        session.segment.enter(Phase.WAITING)
        while not (
            self._writer.wait(POLL_S) or session.needs_recovery or time.monotonic() > self._deadline_s
        ):
            pass
        session.segment.enter(phase)
