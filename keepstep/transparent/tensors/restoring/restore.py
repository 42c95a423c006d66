"""A replacement's side: find a storage for each one in a snapshot, and fill in what must come from a replica."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, UntypedStorage
from torch.optim import Optimizer

from keepstep.core.replicas.comparison import list_names
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors.optim import optimizers, scratch_buffers
from keepstep.transparent.tensors.optim.traits import parameters_of
from keepstep.transparent.tensors.restoring.download import PieceSource
from keepstep.transparent.tensors.serving.gradients import IN_HEAP, Gradients
from keepstep.transparent.tensors.serving.served_state import (
    GRADIENT,
    HELD,
    OVERWRITTEN,
    UpdateValues,
)
from keepstep.transparent.tensors.storages import memory, pages, readings
from keepstep.transparent.tensors.storages.layout import (
    Binder,
    OptimizerValues,
    StorageLayout,
    StorageRole,
    has_storage,
)
from keepstep.transparent.tensors.storages.memory import Geometry
from keepstep.transparent.tensors.storages.slots import Slots, StorageEntry, StorageFlag
from keepstep.transparent.tensors.storages.trees import Merger
from keepstep.worker.tensors import rng
from keepstep.worker.tensors.tensors import local_tensor
from keepstep.worker.transfer import TransferManifest


@dataclass(slots=True)
class Copied:
    """The result of `TensorRestore.copy_from`.

    Attributes:
        unguarded: Names of the regions that came from the source's live memory.
        missing: Names of the gradients for which zeros stand in.
        torn: The regions do not match their samples, so the copy must be repeated.
        why_wrong: The one of the `inexact` reasons that shows the training state to differ.
    """

    update: UpdateValues
    layout: StorageLayout
    size_bytes: int
    unguarded: list[str]
    missing: list[str]
    volatile: list[str]
    torn: bool
    inexact: list[str] = field(default_factory=list)
    why_wrong: str | None = None


class TensorRestore:
    """One restore of a snapshot. With `final` False, only the contents in the snapshot itself are restored."""

    def __init__(
        self, record: pages.TensorPages, optimizer: Optimizer, previous: Slots, *, final: bool
    ) -> None:
        self.record = record
        self.final = final
        self.optimizer = optimizer
        self.slots = Slots()
        self.slots.resume(record.header["next_slot"])
        self.binder = Binder()
        self.states: dict[tuple[Any, ...], Any] = {}  # by name
        self._by_slot: dict[int, UntypedStorage] = {}
        self._wanted: dict[int, StorageEntry] = {}  # by slot: contents that are still missing
        self._own = previous.storages() if final else []
        self._own_sums: dict[int, tuple[int, ...]] = {}  # by the storage's id

    # ---- while the heap is restored -------------------------------------------------------------

    def resolve(self, name: Sequence[Any]) -> Any:
        """Return the `state` of an optimizer. It is filled when the tensors arrive."""
        _, ordinal, position = key = tuple(name)
        if key not in self.states:
            keys = {alive[0]: alive[1] for alive in self.record.facts["optimizers"]["alive"]}
            stepping = ordinal == self.record.header["stepping"]
            root = self.optimizer if stepping else optimizers.with_key(keys.get(ordinal, -1))
            family = [] if root is None else optimizers.family_of(root)
            self.states[key] = family[position].state if position < len(family) else defaultdict(dict)
        return self.states[key]

    def materialize(self, description: Sequence[Any], existing: UntypedStorage | None) -> UntypedStorage:
        match description:
            case ("bytes", content):
                storage = self.binder.claim(existing, len(content), "cpu")
                memory.write(storage, content)
                return storage
            case ("empty", size_bytes, device_type):
                return self.binder.claim(existing, size_bytes, device_type)
            case ("replica", *_):
                return self.binder.storage(description, existing)
            case ("slot", slot, _, device_type):
                return self._slot(slot, device_type, existing)
            case (scratch_buffers.SCRATCH, device_type, size_bytes, ranges, slots):
                storage = self.binder.claim(existing, size_bytes, device_type)
                self.binder.descriptions[id(storage)] = tuple(description)
                for (start, stop), slot in zip(ranges, slots, strict=True):
                    self.fill(slot, storage[start:stop])
                return storage
        raise RestoreError(f"unknown description of a storage: {description!r:.80}")

    def _slot(self, slot: int, device_type: str, existing: UntypedStorage | None) -> UntypedStorage:
        if slot in self._by_slot:
            return self._by_slot[slot]
        row = self.record.rows.get(slot)
        if row is None:
            raise RestoreError(f"the snapshot has no content for storage {slot}")
        storage = self.binder.claim(existing, row.size_bytes, device_type)
        self._adopt(row, storage, is_own=storage is existing)
        return storage

    def _adopt(self, row: pages.StorageRow, storage: UntypedStorage, *, is_own: bool) -> None:
        self._by_slot[row.slot] = storage
        entry = self.slots.adopt(storage, row)
        if row.content is not None:
            self._own_sums.pop(id(storage), None)
            memory.write(storage, b"".join(row.content))
        elif self.final and not (is_own and self._matches(storage, entry)):
            self._wanted[row.slot] = entry

    def _matches(self, storage: UntypedStorage, entry: StorageEntry) -> bool:
        if id(storage) not in self._own_sums:
            [self._own_sums[id(storage)]] = memory.chunk_sums([memory.view_of(storage)])
        sums = self._own_sums[id(storage)]
        if memory.fingerprint(entry.size_bytes, sums) != entry.fingerprint:
            return False
        entry.sums = sums
        return True

    # ---- afterwards -----------------------------------------------------------------------------

    def fill(self, slot: int, storage: UntypedStorage) -> None:
        """Give a storage that the heap has not chosen the content of a slot. A large one arrives in `read_contents`."""
        row = self.record.rows.get(slot)
        if row is None or row.size_bytes != storage.nbytes():
            raise RestoreError(f"the snapshot has no content for storage {slot}")
        self._own_sums.pop(id(storage), None)
        self._adopt(row, storage, is_own=True)

    def gradients_in_snapshot(
        self, parameters: Mapping[str, Tensor]
    ) -> dict[str, tuple[UntypedStorage, Geometry, Any]]:
        """Restore the storages of these gradients, where possible into the warm-up's, which may be DDP's buckets."""
        found = {}
        for name, slot, device_type, fields, placement in self.record.header["gradients"]:
            geometry, existing = _geometry(fields), None
            if name in parameters and (gradient := parameters[name].grad) is not None:
                local = local_tensor(gradient)
                if has_storage(local) and Geometry.of(local) == geometry:
                    existing = local.untyped_storage()
            found[name] = (self._slot(slot, device_type, existing), geometry, _tuples(placement))
        return found

    def read_contents(self, read: Callable[[str, Tensor], None]) -> None:
        """Get the large storages that this process lacks, once the logged gradients are placed. Raises RestoreError."""
        for slot, entry in list(self._wanted.items()):
            if entry.flags & StorageFlag.LOGGED:
                self._own_sums.pop(id(self._by_slot[slot]), None)
                if self._matches(self._by_slot[slot], entry):
                    del self._wanted[slot]
        self._fill_from_own()
        for fingerprint, slot in {one.fingerprint: slot for slot, one in self._wanted.items()}.items():
            read(fingerprint, memory.view_of(self._by_slot[slot]))
        self._check_contents("the mirror holds other values for {}")

    def _fill_from_own(self) -> None:
        """Copy constants that the warm-up has built in other places than the heap has looked in."""
        busy = {id(self._by_slot[slot]) for slot in self._wanted}
        by_size: dict[int, list[UntypedStorage]] = {}
        for storage in self._own:
            if id(storage) not in busy:
                by_size.setdefault(storage.nbytes(), []).append(storage)
        for slot, entry in list(self._wanted.items()):
            for storage in by_size.get(entry.size_bytes, ()):
                if self._matches(storage, entry):
                    memory.view_of(self._by_slot[slot]).copy_(memory.view_of(storage))
                    del self._wanted[slot]
                    break
        self._own = []

    def copy_from(
        self,
        connection: PieceSource,
        key: str,
        limit_s: float,
        alive: Mapping[int, Optimizer],
        gradients: Gradients,
    ) -> tuple[Copied, int]:
        """Apply the source's update. Returns the result and the offer's serial number. May be repeated.

        Raises:
            RestoreError: If this source cannot provide the state.
            TransferError: If the transfer failed.
        """
        in_snapshot = self.gradients_in_snapshot(StorageLayout(OptimizerValues(alive)).parameters)
        self._fill_from_own()
        manifest, values = connection.manifest(key, limit_s)
        self._check_replica(values, alive)
        self._merge(values["optimizers"], alive)
        layout = StorageLayout(OptimizerValues(alive))
        # Names of gradients are those of the parameters, which depend on the optimizers that are alive.
        placed = gradients.place(layout.parameters, values["gradients"], in_snapshot)
        offered = {spec.name for spec in manifest.tensors}
        same_waiting = values["digests"]["waiting"] == self.record.header["digests"]["waiting"]
        stepped = optimizers.updated_by(self.optimizer)
        usable = {
            name
            for name in placed
            if GRADIENT + name in offered
            and (id(layout.parameters[name]) in stepped or (same_waiting and name not in in_snapshot))
        }
        missing = [name for name in values["gradients"] if name not in usable and name not in in_snapshot]
        missing = [name for name in missing if values["gradients"][name] != IN_HEAP]
        regions = self._regions(values["regions"], offered)
        overwritten = [name for name in regions if name not in offered]
        targets = {name if name in offered else OVERWRITTEN + name: data for name, data in regions.items()}
        targets |= {GRADIENT + name: placed[name] for name in usable}
        size_bytes = connection.download(key, manifest, targets | self._contents(manifest))
        self._check_contents("the replica's script has overwritten {} since the last update")
        expected = {name: value for name, value in values["samples"].items() if name in regions}
        checked = {name: value for name, value in expected.items() if name in offered}
        torn = readings.sample([regions[name] for name in checked]).values != list(checked.values())
        update = UpdateValues(values["digests"], values["generators"], encoded=values["optimizers"])
        copied = Copied(update, layout, size_bytes, list(expected), missing, values["volatile"], torn)
        if overwritten:
            copied.why_wrong = (
                f"the replica's script had overwritten {list_names(overwritten)} since the last update, and no "
                "copy was made in time. Write with a method such as copy_(), and leave host memory for a copy"
            )
            copied.inexact.append(copied.why_wrong)
        if unfilled := sorted(self.binder.storages.keys() - regions.keys()):
            if any(f"/{StorageRole.PARAMETER.value}/" in name for name in unfilled):
                raise RestoreError(f"the replica no longer has {list_names(unfilled)}")
            copied.inexact.append(
                f"the update discarded {list_names(unfilled)}, which the script still holds"
            )
        return copied, values["serial"]

    def _check_replica(self, values: Mapping[str, Any], alive: Mapping[int, Optimizer]) -> None:
        own, theirs = self.record.header["digests"], values["digests"]
        for ordinal, optimizer in alive.items():
            if own.get(str(ordinal)) != theirs.get(str(ordinal)):
                raise RestoreError(
                    f"the parameters or state of its {type(optimizer).__name__} differ from those of the other "
                    "ranks, so it has no replica"
                )
        if own["update"] != theirs["update"]:
            raise RestoreError("its gradients differ from those of the other ranks, so it has no replica")
        if overwritten := values["overwritten"]:
            raise RestoreError(
                f"the script did not clear the gradients of {list_names(overwritten)} in this step, "
                "and the replica has already added to them"
            )

    def _merge(self, changes: Sequence[Any], alive: Mapping[int, Optimizer]) -> None:
        for (ordinal, position), encoded in changes:
            family = optimizers.family_of(alive[ordinal]) if ordinal in alive else []
            if position >= len(family):
                continue  # the script no longer holds it
            member = family[position]
            if isinstance(encoded, str):
                raise RestoreError(f"the update of {type(member).__name__} has stored a {encoded}")
            parameters = parameters_of(member)
            if len(parameters) != len(encoded["params"]):
                raise RestoreError(f"the replica's {type(member).__name__} has another number of parameters")
            for description, parameter in zip(encoded["params"], parameters, strict=True):
                self.binder.bind(description, parameter, parameters, in_place=True)
            merger = Merger(parameters, functools.partial(self.binder.bind, parameters=parameters))
            merger.fill(member.state, encoded["state"])
            for part, existing in (("groups", member.param_groups), ("attributes", vars(member))):
                if encoded[part] is not None:
                    merger.merge(encoded[part], existing)

    def _regions(self, names: Sequence[str], offered: set[str]) -> dict[str, Tensor]:
        wanted = [name for name in names if name in self.binder.storages]
        if lost := [name for name in wanted if offered.isdisjoint((name, OVERWRITTEN + name))]:
            raise RestoreError(
                f"the replica's script has overwritten {list_names(lost)} since the last update"
            )
        return {name: memory.view_of(self.binder.storages[name]) for name in wanted}

    def _contents(self, manifest: TransferManifest) -> dict[str, Tensor]:
        targets = {
            HELD + one.fingerprint: memory.view_of(self._by_slot[slot]) for slot, one in self._wanted.items()
        }
        offered = {spec.name for spec in manifest.tensors}
        if lost := [one.label for one in self._wanted.values() if HELD + one.fingerprint not in offered]:
            raise RestoreError(
                f"{list_names(lost)} is too large for a snapshot, is not on the replica, and was not built again "
                "by the script. Build it deterministically, for example from a seed that depends on the rank"
            )
        return targets

    def _check_contents(self, mismatch: str) -> None:
        received = {entry.fingerprint: self._by_slot[slot] for slot, entry in self._wanted.items()}
        views = {name: memory.view_of(storage) for name, storage in received.items()}
        sums = dict(zip(views, memory.chunk_sums(list(views.values())), strict=True))
        for slot, entry in list(self._wanted.items()):
            if memory.fingerprint(entry.size_bytes, sums[entry.fingerprint]) != entry.fingerprint:
                raise RestoreError(mismatch.format(entry.label))
            if self._by_slot[slot] is not received[entry.fingerprint]:
                memory.view_of(self._by_slot[slot]).copy_(views[entry.fingerprint])
            entry.sums = sums[entry.fingerprint]
            del self._wanted[slot]


def advance_generators(used: Mapping[str, Any]) -> str | None:
    """Draw from the global generators what the update drew. Returns None or why that is impossible."""
    if not used:
        return None
    own = rng.generator_states()
    same = {
        name for name, (before, _) in used.items() if name in own and rng.is_same_state(own[name], before)
    }
    rng.advance({name: used[name][1] for name in same})
    differing = sorted(used.keys() - same)
    return (
        f"the update draws from {list_names(differing)}, whose state differs between ranks"
        if differing
        else None
    )


def _geometry(fields: Sequence[Any]) -> Geometry:
    return Geometry(*_tuples(fields))


def _tuples(value: Any) -> Any:
    """Turn JSON's lists back into tuples."""
    return tuple(map(_tuples, value)) if isinstance(value, list) else value
