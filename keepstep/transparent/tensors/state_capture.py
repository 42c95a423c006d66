"""`StateCapture`: the part of `TensorState` that finds commit points and adds the tensors to their snapshots."""

from __future__ import annotations

from collections.abc import Sequence
from types import FrameType

import torch
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from keepstep.core.replicas.comparison import list_names
from keepstep.transparent.problems import Problem
from keepstep.transparent.tensors import findings
from keepstep.transparent.tensors.heap_storages import HeapStorages
from keepstep.transparent.tensors.optim import optimizers, scratch_buffers, traits
from keepstep.transparent.tensors.serving import interception
from keepstep.transparent.tensors.state_part import StateContext, TensorStatePart
from keepstep.transparent.tensors.state_restore import StateRestore
from keepstep.transparent.tensors.storages import embedding_tables, pages


class StateCapture(TensorStatePart):
    """Call `before_capture` and `after_capture` around each `Heap.capture`, on the training thread."""

    def __init__(self, context: StateContext, restore: StateRestore, storages: HeapStorages) -> None:
        super().__init__(context)
        self._restore = restore
        self._storages = storages
        self._step_calls = optimizers.StepCalls()

    def is_commit_point(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer.step()` is a commit point. Call once per step."""
        self._restore.leave_waypoint()
        return self._commit_points.includes(optimizer, self._issued_collectives())

    def _issued_collectives(self) -> int:
        return self._session.groups.collectives + self._session.groups.faked_collectives

    def continues_step(self, optimizer: Optimizer) -> bool:
        """Return whether this call shares the last commit point. If so, save what its kernels may write unseen."""
        if not self._step_calls.continues(optimizer, self._issued_collectives()):
            return False
        for member in optimizers.family_of(optimizer):
            for parameter in traits.grouped_parameters(member):
                for value in tree_leaves((parameter, member.state.get(parameter))):
                    interception.announce_write(value)
        return True

    def step_returned(self, optimizer: Optimizer, *, is_continuation: bool) -> None:
        """Call at the end of each `step()` that was a commit point or has shared one."""
        self._step_calls.note_return(optimizer, self._issued_collectives(), is_continuation=is_continuation)

    def optimizer_key(self, optimizer: Optimizer) -> int:
        """Return the optimizer's creation order."""
        return optimizers.key_of(optimizer)

    def optimizer_traits(self) -> list[traits.OptimizerTraits]:
        """Return what the heap must capture for `traits.adopt`. Call after `before_capture`."""
        return traits.describe(self._commit_points.members())

    @property
    def is_first_update(self) -> bool:
        """Whether the last capture was at its optimizer's first commit point."""
        return self._capturer.is_first_update

    def why_unprotected(self) -> str | None:
        """Return why protection must end before the next capture."""
        return embedding_tables.why_too_large(self._session.link.welcome.redundancy)

    def why_unverified(self) -> str | None:
        """Return why a replacement's optimizer might compute other results."""
        return findings.why_state_may_be_native(self._commit_points.members())

    def slot_of(self, storage: torch.UntypedStorage) -> int | None:
        """Return the number under which snapshots hold a storage outside the optimizers."""
        entry = self._served.slots.find(storage)
        return None if entry is None else entry.slot

    def constant_row(self, slot: int) -> pages.StorageRow:
        """Return the contents of a storage in a warm-up's last capture."""
        return self._served.slots.constant_row(slot)

    def inline_bytes(self) -> int:
        """Return the size of the storages whose contents are in this package's pages."""
        return self._served.slots.inline_bytes()

    def large_table_bytes(self) -> int:
        """Return the size of the embedding tables that are not in those pages."""
        entries = filter(None, map(self._served.slots.find, embedding_tables.table_storages))
        return sum(entry.size_bytes for entry in entries if entry.content is None)

    def before_capture(self, optimizer: Optimizer, stack: Sequence[FrameType] = ()) -> None:
        """Call before each `Heap.capture`."""
        self._restore.leave_waypoint()
        self._restore.current = None
        scratch = scratch_buffers.find(stack, optimizer)
        self._storages.begin_capture(scratch)
        with self._served.lock:
            self._capturer.current = self._capturer.begin(optimizer, scratch)
            stand_ins = self._served.gradients.stand_ins(self._capturer.stepping)
        if stand_ins:
            self._session.inexact.mark_wrong(f"the gradients of {list_names(stand_ins)} were lost")

    def abandon_capture(self) -> None:
        """Call instead of `after_capture` if the capture was interrupted."""
        self._capturer.abandon()
        self._capturer.current = None

    def skip_capture(self) -> None:
        """Call at a commit point without a capture. Nothing is kept for a replacement until the next one."""
        with self._served.lock:
            self._served.slots.hold()  # lets go of the script's tensors
        self._peers.announce({})

    def after_capture(self) -> tuple[tuple[bytes, ...], tuple[Problem, ...]]:
        """Return the pages that belong to the capture, and what cannot be restored. A warm-up has none."""
        assert self._capturer.current is not None
        if self._session.warming_up and not self._restore.has_received:
            self._capturer.abandon()
            return (), ()
        return self._capturer.finish(self._capturer.current)
