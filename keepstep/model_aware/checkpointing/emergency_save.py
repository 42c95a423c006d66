"""Save the last committed step when the job cannot continue, also on behalf of ranks that are dead."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

from keepstep.checkpoint.background import describe_error
from keepstep.checkpoint.manifest import CheckpointError
from keepstep.checkpoint.pieces import Piece
from keepstep.checkpoint.writer import write_part
from keepstep.core.types import Lineage
from keepstep.errors import KeepstepError
from keepstep.model_aware import sandboxing
from keepstep.model_aware.checkpointing.capture import CheckpointCapture
from keepstep.model_aware.checkpointing.mirrored_part import ScratchRank, mirrored_values
from keepstep.model_aware.checkpointing.saved_state import SavedRankState
from keepstep.model_aware.checkpointing.state_layout import StateLayout
from keepstep.model_aware.collectives import ddp
from keepstep.model_aware.mirroring.rank_mirror import ModelAwareMirror
from keepstep.model_aware.mirroring.values import ValueTracker
from keepstep.model_aware.replicas.checker import ReplicaChecker
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state.gradients import SUFFIX
from keepstep.worker.mirror.rebuild import reachable
from keepstep.worker.mirror.transport.client import MirrorReader
from keepstep.worker.session.recovery.fetch import fetch_record


class ModelAwareEmergencySaver:
    """The `EmergencySaver` of a model-aware worker.

    Args:
        step_start: Rewinds the rank to the start of its step. Returns its data cursor and final barrier count.
        first_step: The first step that can be saved.
    """

    def __init__(
        self,
        session: ModelAwareSession,
        capture: CheckpointCapture,
        replicas: ReplicaChecker,
        mirror: ModelAwareMirror,
        step_start: Callable[[], tuple[dict[str, Any] | None, int]],
        first_step: int,
    ) -> None:
        self._session = session
        self._capture = capture
        self._replicas = replicas
        self._mirror = mirror
        self._step_start = step_start
        self._first_step = first_step
        self._lineage: Lineage | None = None  # to save

    def position(self, missing: tuple[int, ...]) -> tuple[int, str] | None:
        """Return the step and lineage to save, or None if this worker has no usable state.

        That is its own step, unless its update was torn or a `missing` rank's mirror does not reach that step
        exactly. All ranks then go back to the previous step, which their mirrors still hold.
        """
        session = self._session
        if not session.live or session.rank is None:
            return None
        self._lineage = session.machine.lineage if session.machine.has_state else None
        if self._is_mirrored(session.rank):
            with contextlib.suppress(KeepstepError, OSError):  # `save` reports what is unavailable
                self._lineage = self._earlier_lineage(session.rank, missing) or self._lineage
        if self._lineage is None or self._lineage.step < self._first_step:
            return None
        return self._lineage.step, self._lineage.digest

    def _earlier_lineage(self, own: int, missing: tuple[int, ...]) -> Lineage | None:
        """Return the newest lineage that the mirrors hold in full, if this worker's state will not do."""
        session, current = self._session, self._lineage
        self._mirror.flush()
        usable, common = current is not None, self._finished_steps(own)
        for rank in missing:
            if self._is_mirrored(rank) and self._state_layout_of(rank).shard != session.machine.shard:
                common &= self._finished_steps(rank)
                usable = usable and self._reaches_exactly(rank)
        earlier = (one for one in common if current is None or one.step < current.step)
        return None if usable else max(earlier, key=lambda one: (one.step, one.newness()), default=None)

    def _is_mirrored(self, rank: int) -> bool:
        directory = self._session.directory
        return bool(directory.mirror_node(directory.mirror_owner(rank)))

    def _finished_steps(self, rank: int) -> set[Lineage]:
        with self._mirrors_of(rank) as readers:
            return {lineage for one in readers for lineage, finished in reachable(one).items() if finished}

    def _reaches_exactly(self, rank: int) -> bool:
        lineage = self._session.machine.lineage
        with self._mirrors_of(rank) as readers:
            reaching = (one for one in readers if lineage in reachable(one))
            return any(not mirrored_values(one, lineage, self._mirror.values)[1] for one in reaching)

    @contextlib.contextmanager
    def _mirrors_of(self, rank: int) -> Iterator[list[MirrorReader]]:
        """Yield the rank's own or shared mirrors, without fencing their writer."""
        readers = self._session.mirrors.lookup(self._session.directory.mirror_owner(rank), None)
        try:
            yield readers
        finally:
            for reader in readers:
                reader.close()

    def save(self, name: str, rank: int) -> int:
        """Write the part of `rank` at the step that `position` returned, and return its size.

        Raises:
            CheckpointError: If the rank's state is not available, or cannot be written.
        """
        sandboxing.leave_sandbox(self._session.log)  # a replacement may have only just received its state
        lineage = self._lineage
        assert lineage is not None
        try:
            part = self._capture.part(rank, lineage, *self._collect(rank, lineage))
            return write_part(self._session.checkpoints.directory / name, part)
        except Exception as error:
            raise CheckpointError(describe_error(error)) from error

    def _collect(self, rank: int, lineage: Lineage) -> tuple[SavedRankState, list[Piece], bytes | None]:
        session, capture = self._session, self._capture
        record = fetch_record(session, rank, lineage.digest).data
        if not (session.machine.has_state and session.machine.lineage == lineage):
            return self._from_mirror(rank, lineage, self._state_layout_of(rank), record, None)
        state = capture.state(*self._step_start())
        if rank == session.rank:
            return state, capture.pieces(capture.tensors(), state.state_tensors, copy=False), record
        state_layout = self._state_layout_of(rank)
        if state_layout.shard == session.machine.shard:
            return *self._as_replica(state, rank), record
        return self._from_mirror(rank, lineage, state_layout, record, self._mirror.values)

    def _state_layout_of(self, rank: int) -> StateLayout:
        if (state_layout := self._capture.stored_layout(rank)) is None:
            raise CheckpointError("no node has the layout of its state")
        return state_layout

    def _from_mirror(
        self,
        rank: int,
        lineage: Lineage,
        state_layout: StateLayout,
        record: bytes | None,
        own: ValueTracker | None,
    ) -> tuple[SavedRankState, list[Piece], bytes]:
        """Rebuild a rank. `own` are this worker's values, if it is at `lineage` itself."""
        with self._mirrors_of(rank) as readers:
            reader = next((one for one in readers if lineage in reachable(one)), None)
            if reader is None:
                raise CheckpointError(f"neither a replica nor a mirror has its step {lineage.step}")
            values, inexact = mirrored_values(reader, lineage, own)
            is_own = self._session.directory.mirror_owner(rank) == rank
            mirrored = values.record if is_own else b""
            record = mirrored if mirrored and values.at_start else record or mirrored
            if not record:
                raise CheckpointError(f"its per-rank state of step {lineage.step} is lost")
            scratch = ScratchRank(reader, lineage, state_layout, self._session.protected.optimizers.values())
        inexact += filter(None, [scratch.inexact, "" if values.at_start else self._mirror.inexact_reason])
        state, pieces = scratch.part(values, record, inexact, ddp.known_layouts())
        # As for a live replica's copy, the rank's record corrects a shared mirror's when it is loaded.
        return state if is_own else dataclasses.replace(state, replica=values.replica), pieces, record

    def _as_replica(self, state: SavedRankState, rank: int) -> tuple[SavedRankState, list[Piece]]:
        """Return what a replacement would copy from this worker. The rank's record corrects it when it is loaded."""
        own = self._replicas.excluded
        others = {name: value for name, value in state.values["others"].items() if name not in own}
        omitted = own | {name + SUFFIX for name in own}
        state = dataclasses.replace(
            state,
            values=state.values | {"others": others},
            state_tensors=[entry for entry in state.state_tensors if entry.name not in own],
            gradients=state.gradients and [name for name in state.gradients if name not in omitted],
            omitted=sorted(own.union(state.omitted)),
            replica=self._replicas.source_data(),
        )
        tensors = {name: one for name, one in self._capture.tensors().items() if name not in omitted}
        return state, self._capture.pieces(tensors, state.state_tensors, copy=False, rank=rank)
