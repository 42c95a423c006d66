"""A per-step snapshot of replicated state that neither DDP nor FSDP keeps equal, stored in the rank's record.

A periodic comparison cannot cover the last steps of a rank that has died. With this snapshot its replacement
restores small state that differed from the replica's, and detects larger state that did.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from keepstep.core.causes import RecoveryFault
from keepstep.model_aware.replicas.inventory import ReplicaInventory
from keepstep.model_aware.state import stateful
from keepstep.model_aware.state.registry import Protected
from keepstep.model_aware.state.variables import LOST_IN_RECOVERY, OTHER_VARIABLES
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.checksums import as_bytes
from keepstep.worker.tensors.tensor_bytes import device_bytes, extend_read_ahead, host_bytes
from keepstep.worker.tensors.tensors import in_memory_order, local_part
from keepstep.worker.tensors.value_format import Segment

MAX_OBJECT_BYTES = 16 << 10
MAX_WHOLE_BYTES = 64 << 10  # of all untrained tensors together; beyond that they are sampled
MAX_SAMPLES = 128
SAMPLE_BYTES = 64
MAX_KEYS = 64  # tracked one by one for each object
ANY_KEY = ""


class Samples:
    """The bytes of tensors outside DDP and FSDP: all of the smallest ones, and a slice of the others."""

    def __init__(self, protected: Protected, inventory: ReplicaInventory) -> None:
        self._protected = protected
        sizes = {name: local_part(tensor).nbytes for name, tensor in inventory.unwrapped.items()}
        self.whole: set[str] = set()
        room = MAX_WHOLE_BYTES
        for name in sorted(sizes, key=sizes.__getitem__)[:MAX_SAMPLES]:
            if name not in inventory.trained and (room := room - sizes[name]) >= 0:
                self.whole.add(name)
        rest = [name for name in sizes if name not in self.whole]
        names = [*sorted(self.whole), *rest[:: len(rest) // MAX_SAMPLES + 1]]
        self._tensors = {name: inventory.unwrapped[name] for name in names}
        self._buffers = self._tensors.keys() & protected.buffers().keys()
        self._addresses: list[int] = []
        self._views: dict[torch.device, dict[str, Tensor]] = {}
        self._index = b""

    def take(self, gathered: list[Tensor] | None = None) -> list[bytes]:
        """Return an index and the sampled bytes, with one device-to-host copy per device. Empty if there are none.

        `gathered` is the result of the latest `gather`, if the caller has one.
        """
        if not self._tensors:
            return []
        data = b"".join(map(_to_host, self.gather() if gathered is None else gathered))
        return [self._index, data]

    def gather(self) -> list[Tensor]:
        """Return the sampled bytes in one tensor per device."""
        if self._buffers:  # a module can rebind its buffers
            self._tensors.update(one for one in self._protected.buffers().items() if one[0] in self._buffers)
        addresses = [getattr(one, "_local_tensor", one).data_ptr() for one in self._tensors.values()]
        moved, self._addresses = addresses != self._addresses, addresses
        if moved or not self._views:
            self._make_views()
        gathered = [torch.cat(list(views.values())) for views in self._views.values()]
        if moved:
            self._views = {}  # they would keep memory alive that the script frees or offloads
        return gathered

    def _make_views(self) -> None:
        self._views = {}
        for name, tensor in self._tensors.items():
            part = in_memory_order(local_part(tensor))
            if not part.is_contiguous() or not 0 < part.nbytes <= part.untyped_storage().nbytes():
                self.whole.discard(name)
                continue
            view = as_bytes(part.data)
            if name not in self.whole or part.nbytes > MAX_WHOLE_BYTES:
                self.whole.discard(name)
                view = view[max(0, part.nbytes // 2 - SAMPLE_BYTES) :][:SAMPLE_BYTES]
            self._views.setdefault(view.device, {})[name] = view
        sizes = {name: view.numel() for views in self._views.values() for name, view in views.items()}
        self._index = json.dumps(sizes).encode()

    @staticmethod
    def split(taken: list[bytes]) -> dict[str, bytes]:
        """Split what `snapshot` returned by tensor name."""
        found, start = {}, 0
        for name, size in json.loads(taken[0]).items() if taken else ():
            found[name] = taken[1][start : start + size]
            start += size
        return found

    def restore(self, name: str, data: bytes) -> bool:
        """Overwrite a tensor, after `snapshot`. Returns False if `data` is only a slice of it."""
        if not self._views:
            self._make_views()
        for views in self._views.values():
            if name in self.whole and name in views and views[name].numel() == len(data):
                views[name].copy_(torch.frombuffer(bytearray(data), dtype=torch.uint8))
                return True
        return False


def _to_host(joined: Tensor) -> Segment:
    return host_bytes(joined) if joined.is_cpu else device_bytes([joined])[0]


class ReplicatedExtras:
    """Takes the snapshots of one rank and applies one to its replacement."""

    def __init__(self, protected: Protected, inventory: ReplicaInventory) -> None:
        self._protected = protected
        self._objects = protected.objects() | protected.variables
        self._samples = Samples(protected, inventory)
        # A schedule or loss scale that differs makes the weights differ, so those need no check at every step.
        self._tracked = {
            name: owner
            for name, owner in self._objects.items()
            if name in protected.others and not isinstance(owner, LRScheduler | torch.amp.GradScaler)
        }
        self._too_large: set[str] = set()
        self._late: dict[str, set[str]] = {}  # object -> keys that have changed after an update
        self._states: dict[str, Any] = {}  # of the latest snapshot
        self._at_barrier: dict[str, bytes] = {}
        self._sampled: list[bytes] = []

    def track(self, name: str) -> bool:
        """Include an object in the snapshots. Returns False for a tensor, or once a snapshot found it too large."""
        if name in self._objects and name not in self._too_large and name not in self._tracked:
            self._tracked[name] = self._objects[name]
        return name in self._tracked

    def gather_samples(self) -> list[Tensor]:
        """Gather the samples for `at_boundary` early, so that the boundary's first device copy includes them."""
        gathered = self._samples.gather()
        extend_read_ahead(gathered)
        return gathered

    def at_boundary(self, gathered: list[Tensor] | None = None) -> bytes:
        """Take the snapshot between two steps."""
        before = self._states
        objects, self._sampled = self._pack_objects(), self._samples.take(gathered)
        for name, data in objects.items():
            if self._at_barrier.get(name, data) != data:
                late = self._late.setdefault(name, set())
                late |= _changed_keys(before[name], self._states[name]) if len(late) < MAX_KEYS else {ANY_KEY}
        self._at_barrier = {}
        return self._encode(objects, barrier=False)

    def at_barrier(self) -> bytes:
        """Take the snapshot before the update. Tensors have not changed since the step began."""
        self._at_barrier = self._pack_objects()
        return self._encode(self._at_barrier, barrier=True)

    def _pack_objects(self) -> dict[str, bytes]:
        for name in self._protected.carried:
            self.track(name)
        self._states = {name: stateful.snapshot(owner) for name, owner in self._tracked.items()}
        packed = {name: serialization.to_bytes(state) for name, state in self._states.items()}
        for name in [name for name, data in packed.items() if len(data) > MAX_OBJECT_BYTES]:
            self._too_large.add(name)
            del packed[name], self._tracked[name]
        return packed

    def _encode(self, objects: dict[str, bytes], *, barrier: bool) -> bytes:
        reasons = self._protected.inexact.reasons(lasting=True)
        if not (objects or self._sampled or reasons):
            return b""
        return serialization.to_bytes([barrier, objects, self._sampled, self._late, reasons])

    def covered(self, own: bytes) -> set[str]:
        """Return the names whose values a snapshot holds in full."""
        return {*serialization.from_bytes(own)[1], *self._samples.whole} if own else set()

    def slices(self, snapshot: bytes | None = None) -> dict[str, int]:
        """Return checksums of the tensors of which a snapshot has only a slice. None stands for the present."""
        if snapshot == b"":
            return {}
        sampled = self._samples.take() if snapshot is None else serialization.from_bytes(snapshot)[2]
        parts = Samples.split(sampled)
        return {name: zlib.crc32(data) for name, data in parts.items() if name not in self._samples.whole}

    @staticmethod
    def precedes_update(snapshot: bytes) -> bool:
        """Return whether a snapshot was taken at the commit barrier, and not between two steps."""
        return bool(snapshot and serialization.from_bytes(snapshot)[0])

    def inherit(self, own: bytes) -> None:
        """Take over what the lost rank had learned, from its last snapshot."""
        self._at_barrier = {}
        if own:
            _, _, _, late, reasons = serialization.from_bytes(own)
            self._late.update(late)
            for reason in reasons:
                if reason.startswith(LOST_IN_RECOVERY):
                    self._protected.inexact.mark_wrong(reason, RecoveryFault.HIDDEN_STATE)
                else:
                    self._protected.inexact.mark(reason)

    def apply(self, own: bytes, base: bytes, restored: Collection[str]) -> dict[str, bool]:
        """Correct state that was copied from a replica with the lost rank's snapshot.

        Args:
            own: The lost rank's last snapshot.
            base: The replica's snapshot from before its last update, if it has one.
            restored: Names that the record has restored already.

        Returns:
            The names that differed, each with whether it was restored exactly.
        """
        if not own:
            return {}
        barrier, objects, sampled, late, _ = serialization.from_bytes(own)
        self.inherit(own)
        base_objects, base_sampled = {}, self._samples.take()
        if barrier and base:
            _, base_objects, base_sampled, _, _ = serialization.from_bytes(base)
        differed = {}
        for name in objects.keys() - restored:
            if name not in self._objects:
                differed[name] = False
                continue
            state, current = serialization.from_bytes(objects[name]), stateful.snapshot(self._objects[name])
            before = serialization.from_bytes(base_objects[name]) if name in base_objects else current
            if not _equal(state, before):
                stale = late.get(name, set()) if barrier else set()
                differed[name] = stale.isdisjoint({ANY_KEY, *_changed_keys(before, state)})
                stateful.restore(self._objects[name], merge(before, state, current))
        if differed.get(OTHER_VARIABLES) is False:  # such as a running loss, which must not fail a recovery
            self._protected.inexact.mark(f"{OTHER_VARIABLES} may lack the last step's change", once=True)
            del differed[OTHER_VARIABLES]
        theirs = Samples.split(base_sampled)
        for name, data in Samples.split(sampled).items():
            if name not in restored and theirs.get(name, data) != data:
                differed[name] = self._samples.restore(name, data) and not barrier
        return differed


def merge(base: Any, own: Any, current: Any) -> Any:
    """Three-way merge: take `own` where it differs from the replica's `base`, else the replica's `current`."""
    if _equal(base, own):
        return current
    if not all(isinstance(one, dict) for one in (base, own, current)):
        return own
    for key in own.keys() & base.keys() & current.keys():
        own[key] = merge(base[key], own[key], current[key])
    own.update({key: value for key, value in current.items() if key not in base and key not in own})
    return own


def _changed_keys(first: Any, second: Any) -> set[str]:
    if not (isinstance(first, dict) and isinstance(second, dict)):
        return {ANY_KEY}
    unequal = {key for key in first.keys() & second.keys() if not _equal(first[key], second[key])}
    return set(map(repr, unequal | (first.keys() ^ second.keys())))


def _equal(first: Any, second: Any) -> bool:
    return first is second or serialization.to_comparable(first) == serialization.to_comparable(second)
