"""Save the last committed step when the job cannot continue, also on behalf of ranks that are dead."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from keepstep.checkpoint.pieces import Piece
from keepstep.checkpoint.writer import write_part
from keepstep.trainer.checkpointing.capture import Capture
from keepstep.trainer.checkpointing.optimizer_state import state_name
from keepstep.trainer.checkpointing.saved_state import SavedState
from keepstep.trainer.rank_state.fetch import fetch_record
from keepstep.trainer.rank_state.gradients import SUFFIX
from keepstep.trainer.replicas.checker import ReplicaChecker
from keepstep.trainer.runtime.session import Session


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
        step_start: Callable[[], tuple[dict[str, Any] | None, int]],
        first_step: int,
    ) -> None:
        self._session = session
        self._capture = capture
        self._replicas = replicas
        self._step_start = step_start
        self._first_step = first_step

    def position(self) -> tuple[int, str] | None:
        """Return the committed steps and their lineage, or None if this worker has no usable state."""
        machine = self._session.machine
        if not (self._session.live and machine.has_state) or machine.step_count < self._first_step:
            return None
        return machine.step_count, machine.lineage.digest

    def save(self, name: str, rank: int, replica: bool) -> int:
        """Write the part of `rank`, and return its size. `replica` says that this worker holds its shard."""
        session = self._session
        state = self._capture.state(*self._step_start())
        record = fetch_record(session, rank, session.machine.lineage.digest).data
        if rank == session.rank:
            pieces = self._capture.pieces(self._capture.tensors(), state.state_tensors, copy=False)
        else:
            state, pieces = self._as_replica(state, rank)
        return write_part(
            session.checkpoints.directory / name, self._capture.part(rank, state, pieces, record)
        )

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
            omitted=sorted(own),
            replica=self._replicas.source_data(),
        )
        tensors = {name: one for name, one in self._capture.tensors().items() if name not in omitted}
        return state, self._capture.pieces(tensors, state.state_tensors, copy=False, rank=rank)
