"""Save the last committed step when the job cannot continue, also on behalf of ranks that are dead."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from keepstep.checkpoint.background import describe_error
from keepstep.checkpoint.manifest import CheckpointError
from keepstep.checkpoint.pieces import Piece
from keepstep.checkpoint.writer import write_part
from keepstep.redundancy.rebuild import reachable
from keepstep.trainer.checkpointing.capture import Capture
from keepstep.trainer.checkpointing.mirrored_part import ScratchRank, mirrored_values
from keepstep.trainer.checkpointing.optimizer_state import state_name
from keepstep.trainer.checkpointing.outline import Outline
from keepstep.trainer.checkpointing.saved_state import SavedState
from keepstep.trainer.distributed import ddp
from keepstep.trainer.distributed.replay_log import ReplayLog
from keepstep.trainer.mirroring.rank_mirror import RankMirror
from keepstep.trainer.rank_state.fetch import fetch_record
from keepstep.trainer.rank_state.gradients import SUFFIX
from keepstep.trainer.replicas.checker import ReplicaChecker
from keepstep.trainer.runtime.session import Session
from keepstep.wire.messages import WHOLE


class Rescue:
    """The `Rescuer` of a model-aware worker.

    Args:
        step_start: Rewinds the rank to the start of its step. Returns its data cursor and final barrier count.
        first_step: The first step that can be saved.
    """

    def __init__(
        self,
        session: Session,
        capture: Capture,
        replicas: ReplicaChecker,
        mirror: RankMirror,
        step_start: Callable[[], tuple[dict[str, Any] | None, int]],
        first_step: int,
    ) -> None:
        self._session = session
        self._capture = capture
        self._replicas = replicas
        self._mirror = mirror
        self._step_start = step_start
        self._first_step = first_step

    def position(self) -> tuple[int, str] | None:
        """Return the committed steps and their lineage, or None if this worker has no usable state."""
        machine = self._session.machine
        if not (self._session.live and machine.has_state) or machine.step_count < self._first_step:
            return None
        return machine.step_count, machine.lineage.digest

    def save(self, name: str, rank: int) -> int:
        """Write the part of `rank` and return its size.

        Raises:
            CheckpointError: If the rank's state is not available, or cannot be written.
        """
        session = self._session
        try:
            part = self._capture.part(rank, *self._collect(rank))
            return write_part(session.checkpoints.directory / name, part)
        except Exception as error:
            raise CheckpointError(describe_error(error)) from error

    def _collect(self, rank: int) -> tuple[SavedState, list[Piece], bytes | None]:
        session = self._session
        state = self._capture.state(*self._step_start())
        record = fetch_record(session, rank, session.machine.lineage.digest).data
        if rank == session.rank:
            return (
                state,
                self._capture.pieces(self._capture.tensors(), state.state_tensors, copy=False),
                record,
            )
        outline = self._outline_of(rank)
        if outline.shard == session.machine.shard:
            return *self._as_replica(state, rank), record
        return self._from_mirror(rank, outline, record)

    def _outline_of(self, rank: int) -> Outline:
        data = self._session.link.fetch("journal", rank, lineage=WHOLE).data
        if data is None or not (outline := ReplayLog.from_bytes(data).outline):
            raise CheckpointError(f"no node has the outline of rank {rank}'s state")
        return Outline.from_bytes(outline)

    def _from_mirror(
        self, rank: int, outline: Outline, record: bytes | None
    ) -> tuple[SavedState, list[Piece], bytes]:
        session, lineage = self._session, self._session.machine.lineage
        readers = session.mirrors.lookup(rank, None)
        try:
            reader = next((one for one in readers if lineage in reachable(one)), None)
            if reader is None:
                raise CheckpointError(
                    f"rank {rank} has neither a replica nor a mirror at step {lineage.step}"
                )
            values, inexact = mirrored_values(reader, lineage, self._mirror.values)
            record = values.record if values.record and values.at_start else record or values.record
            if not record:
                raise CheckpointError(f"the per-rank state of rank {rank} at step {lineage.step} is lost")
            scratch = ScratchRank(reader, lineage, outline, session.protected.optimizers.values())
            inexact += filter(None, [scratch.inexact, self._mirror.surprise])
        finally:
            for one in readers:
                one.close()
        return *scratch.part(values, record, inexact, ddp.known_layouts()), record

    def _as_replica(self, state: SavedState, rank: int) -> tuple[SavedState, list[Piece]]:
        """Return what a replacement would copy from this worker. The rank's record corrects it when it is loaded."""
        own = self._replicas.excluded
        others = {name: value for name, value in state.values["others"].items() if name not in own}
        omitted = own | {name + SUFFIX for name in own}
        state = dataclasses.replace(
            state,
            values=state.values | {"others": others},
            state_tensors=[one for one in state.state_tensors if state_name(*one[:3]) not in own],
            gradients=state.gradients and [name for name in state.gradients if name not in omitted],
            omitted=sorted(own.union(state.omitted)),
            replica=self._replicas.source_data(),
        )
        tensors = {name: one for name, one in self._capture.tensors().items() if name not in omitted}
        return state, self._capture.pieces(tensors, state.state_tensors, copy=False, rank=rank)
