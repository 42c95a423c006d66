"""`HeapStorages`: the `StorageStore` through which the heap describes and restores a rank's storages."""

from __future__ import annotations

import operator
from collections.abc import Hashable, Mapping
from itertools import repeat
from typing import Any

from torch import Tensor, UntypedStorage

from keepstep.transparent.snapshot.images.fields import StorageMeta
from keepstep.transparent.snapshot.storages import NO_OPTIMIZERS, OptimizerIds
from keepstep.transparent.tensors.capture import Capturer
from keepstep.transparent.tensors.optim import scratch_buffers
from keepstep.transparent.tensors.optim.scratch_buffers import ByteRanges
from keepstep.transparent.tensors.serving.served_state import ServedState
from keepstep.transparent.tensors.state_restore import StateRestore
from keepstep.transparent.tensors.storages.layout import StorageRole, has_storage
from keepstep.transparent.tensors.storages.slots import StorageFlag
from keepstep.worker.process.columns import column, unless, where
from keepstep.worker.tensors.buffers import host_blocks, host_memory
from keepstep.worker.tensors.tensors import local_tensor

SMALL_BYTES = 4 << 10  # a smaller CPU storage is its own description
_MIN_BULK_STORAGES = 4  # fewer are described faster one by one


class HeapStorages:
    """Answers from the restore that is in progress, or else from the current capture."""

    def __init__(self, served: ServedState, capturer: Capturer, restore: StateRestore) -> None:
        self._served = served
        self._capturer = capturer
        self._restore = restore
        # Ids of the last capture's tensors that have a gradient and only share a parameter's storage, as in FSDP1.
        self._aliases: set[int] = set()
        self._scratch: dict[int, ByteRanges] = {}
        self._scratch_parts: dict[int, list[UntypedStorage]] = {}  # those ranges, until the update

    def begin_capture(self, scratch: dict[int, ByteRanges]) -> None:
        """Forget the previous capture. `scratch` is a result of `scratch_buffers.find`."""
        self._aliases = set()
        self._scratch = scratch
        self._scratch_parts = {}

    def release(self) -> None:
        """Let go of the script's memory."""
        self._scratch_parts = {}

    def named(self) -> Mapping[int, Hashable]:
        """Return the names of the objects that the heap must not enter, by id."""
        if self._restore.current is not None:
            return {id(state): name for name, state in self._restore.current.states.items()}
        return self._capturer.states

    def resolve(self, name: Any) -> object:
        """Return this process's object for a name from `named`."""
        assert self._restore.current is not None
        return self._restore.current.resolve(name)

    def owns_gradient(self, tensor: Tensor) -> bool:
        """Return whether the heap must leave `tensor.grad` alone. Other gradients are ordinary heap state."""
        layout = self._capturer.layout
        if self._restore.current is None and layout is not None and id(tensor) in layout.parameter_ids:
            return True
        local = local_tensor(tensor)
        if not (has_storage(local) and tensor.requires_grad) or id(tensor) in self._aliases:
            return False
        if self._restore.current is None:
            if layout is not None and id(local.untyped_storage()) in layout.by_storage:
                self._aliases.add(id(tensor))
            return False
        # The optimizers' groups may not be restored yet, so the storage has to tell.
        description = self._restore.current.binder.descriptions.get(id(local.untyped_storage()))
        return description is not None and f"/{StorageRole.PARAMETER.value}/" in description[1]

    def describe(self, storage: UntypedStorage, tensor: Tensor, *aliases: Tensor) -> Hashable:
        """Return a small plain value from which `materialize` gets the storage."""
        layout, restore, key = self._capturer.layout, self._restore.current, id(storage)
        slots = self._served.slots
        if restore is not None:  # the heap is checking its work
            if key in restore.binder.descriptions:
                return restore.binder.descriptions[key]
            if (entry := slots.find(storage)) is not None:
                return entry.description
        elif layout is not None and (region := layout.by_storage.get(key)) is not None:
            return region.description
        elif key in self._scratch and self._capturer.active:
            return self._describe_scratch(storage, tensor)
        size_bytes, device_type = storage.nbytes(), "cpu" if tensor.is_cpu else storage.device.type
        if not size_bytes or device_type == "meta":
            return ("empty", size_bytes, device_type)
        # A gradient needs a slot, so that it can be attached to the restored storage.
        is_gradient = storage._cdata in self._served.gradients.storage_keys
        if size_bytes <= SMALL_BYTES and device_type == "cpu" and not is_gradient:
            return ("bytes", host_memory(storage.data_ptr(), size_bytes).tobytes())
        if restore is not None or not self._capturer.active:
            entry = slots.find(storage)
            return ("slot", -1, size_bytes, device_type) if entry is None else entry.description
        return slots.reach(storage, tensor, aliases=aliases).description

    def describe_all(self, storages: list[UntypedStorage], viewers: list[list[Tensor]]) -> list[Hashable]:
        """Return the result of `describe` for each storage and the tensors at its position in `viewers`."""
        keys = list(map(id, storages))
        found = self._describe_usual(storages, viewers) if self._are_usual(storages, keys) else {}
        if len(found) == len(keys):
            return list(map(found.__getitem__, keys))
        rows = zip(keys, storages, viewers, strict=True)
        return [found.get(key) or self.describe(storage, *tensors) for key, storage, tensors in rows]

    def _are_usual(self, storages: list[UntypedStorage], keys: list[int]) -> bool:
        """Return whether these are many storages of a capture, and none is an optimizer's, a gradient's or scratch."""
        layout = self._capturer.layout
        if len(keys) < _MIN_BULK_STORAGES or layout is None:
            return False
        if self._restore.current is not None or not self._capturer.active:
            return False
        return (
            layout.by_storage.keys().isdisjoint(keys)
            and self._scratch.keys().isdisjoint(keys)
            and self._served.gradients.storage_keys.isdisjoint(column(storages, "_cdata"))
        )

    def _describe_usual(
        self, storages: list[UntypedStorage], viewers: list[list[Tensor]]
    ) -> dict[int, Hashable]:
        """Describe, by id, the small storages on the CPU, and the known slots that one tensor views."""
        tensors = list(map(operator.itemgetter(0), viewers))
        sizes_bytes = list(map(UntypedStorage.nbytes, storages))
        is_small = map(range(1, SMALL_BYTES + 1).__contains__, sizes_bytes)
        is_own_description = list(map(operator.and_, is_small, column(tensors, "is_cpu")))
        small = where(storages, is_own_description)
        blocks = host_blocks(map(UntypedStorage.data_ptr, small), where(sizes_bytes, is_own_description))
        descriptions = zip(repeat("bytes"), map(memoryview.tobytes, blocks))
        found: dict[int, Hashable] = dict(zip(map(id, small), descriptions, strict=True))
        has_aliases = map(operator.gt, map(len, viewers), repeat(1))
        is_left_out = list(map(operator.or_, is_own_description, has_aliases))
        return found | self._served.slots.reach_known(
            unless(storages, is_left_out), unless(tensors, is_left_out)
        )

    def _describe_scratch(self, storage: UntypedStorage, tensor: Tensor) -> Hashable:
        """Give each range that is still needed a slot of its own."""
        ranges = self._scratch[id(storage)]
        parts = self._scratch_parts.setdefault(id(storage), [storage[start:stop] for start, stop in ranges])
        slots = tuple(self._served.slots.reach(part, tensor).slot for part in parts)
        return (scratch_buffers.SCRATCH, storage.device.type, storage.nbytes(), tuple(ranges), slots)

    def optimizer_ids(self) -> OptimizerIds:
        """Return the ids of the optimizers' storages and parameters. A new layout has a new tuple."""
        layout = self._capturer.layout
        return NO_OPTIMIZERS if layout is None or self._restore.current is not None else layout.ids

    def assumed_arrays(self) -> tuple[Hashable, ...]:
        """After a capture: return the descriptions of NumPy's storages in which it might have overlooked a write."""
        return self._served.slots.assumed_arrays

    def is_assumed_constant(self, description: Any) -> bool:
        """During a restore: return whether the lost rank might have overlooked a write to the storage."""
        assert self._restore.current is not None
        slot = StorageMeta(description).slot
        row = None if slot is None else self._restore.current.record.rows.get(slot)
        return row is not None and bool(row.flags & StorageFlag.ASSUMED)

    def materialize(self, description: Any, existing: UntypedStorage | None) -> UntypedStorage:
        """Return the storage for a description. Its contents may arrive later, in `receive`."""
        assert self._restore.current is not None
        return self._restore.current.materialize(description, existing)
