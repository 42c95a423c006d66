"""Give a replacement its tensors from its rank's mirror, as they were at the commit point: before the update.

The replacement then makes that update itself. So whatever the update changes besides tensors, such as the
optimizer's attributes, generators and gradients, needs no other source.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor
from torch.optim import Optimizer

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors.division import Division, mirrored_optimizers, shard_of, slot_of_region
from keepstep.transparent.tensors.optim import scratch_buffers
from keepstep.transparent.tensors.optim.optimizers import updated_by
from keepstep.transparent.tensors.optim.traits import parameters_of
from keepstep.transparent.tensors.restoring.restore import TensorRestore
from keepstep.transparent.tensors.serving.gradients import IN_HEAP, Gradients
from keepstep.transparent.tensors.storages import memory, pages, readings
from keepstep.transparent.tensors.storages.layout import (
    OptimizerValues,
    StorageLayout,
    StorageRole,
    has_storage,
)
from keepstep.transparent.tensors.storages.slots import StorageFlag
from keepstep.worker.mirror.shard.shard import Shard
from keepstep.worker.tensors.tensors import local_tensor

MIRRORED = "mirrored"  # the key of a snapshot's header that says how it complements the mirror


class MirroredTensors(Protocol):
    """A rank's mirror at one commit point."""

    def load_shard(self, shard: Shard) -> None:
        """Set the shard's parameters and optimizer state, and the gradients of the coming update."""

    def read_content(self, fingerprint: str, into: Tensor) -> None:
        """Fill `into` with a storage that is too large for a snapshot."""


def is_mirrored(record: Sequence[bytes]) -> bool:
    """Return whether a snapshot's tensor pages complement a mirror."""
    return MIRRORED in pages.decode(record[:2]).header


def exceeds_replica(record: Sequence[bytes]) -> bool:
    """Return whether a snapshot needs tensors that its mirror holds, and that no replica is known to hold."""
    return bool(pages.decode(record[:2]).header.get(MIRRORED, {}).get("private"))


def gradients_digest(record: Sequence[bytes]) -> int:
    """Return a digest of the gradients of a snapshot's update, which is equal on replicas."""
    return int(pages.decode(record[:2]).header["digests"]["update"])


def left_to_peers(record: Sequence[bytes]) -> list[str]:
    """Return the fingerprints of the storages that are in neither a snapshot nor its mirror."""
    return pages.decode(record[:2]).header.get(MIRRORED, {}).get("shared", [])


def rebuild(
    restore: TensorRestore, source: MirroredTensors, alive: Mapping[int, Optimizer], gradients: Gradients
) -> list[str]:
    """Complete `restore`. Returns the names of the gradients for which zeros stand in. May be repeated.

    Raises:
        RestoreError: If the result is not what the snapshot describes. Errors of `source` propagate.
    """
    described = restore.record.header.get(MIRRORED)
    if described is None:
        raise RestoreError("its snapshot was taken before it had a mirror")
    optimizers = mirrored_optimizers(alive)
    owned = {name: parameters_of(member) for name, member in optimizers.items()}
    try:
        logged = _load(source, optimizers, restore)
    finally:  # another attempt must find the hidden parameters too
        for name, order in restore.record.facts["orders"].items():
            _reorder(optimizers[name], [owned[name][index] for index in order])
    layout = _bind(restore, alive)
    division = Division(layout, alive, restore.optimizer, restore.record.facts.get("scratch", ()))
    if [one.name for one in division.in_snapshot.values()] != described["regions"]:
        raise RestoreError("the optimizer that was rebuilt from the mirror holds other tensors")
    for index, region in division.in_snapshot.items():
        restore.fill(slot_of_region(index), region.storage)
    in_snapshot = restore.gradients_in_snapshot(layout.parameters)
    for name, (storage, geometry, _) in in_snapshot.items():
        entry, key = restore.slots.find(storage), id(layout.parameters.get(name))
        if entry is not None and entry.flags & StorageFlag.LOGGED and key in logged:
            geometry.view(storage).copy_(local_tensor(logged[key]))
    restore.read_contents(source.read_content)

    found = {
        name: logged[id(parameter)]
        for name, parameter in layout.parameters.items()
        if id(parameter) in division.logged and id(parameter) in logged and name not in in_snapshot
    }
    missing = restore.record.facts["left out"]
    dtypes = {
        name: IN_HEAP
        for name, parameter in layout.parameters.items()
        if parameter.grad is not None and parameter.grad.is_sparse
    }
    dtypes |= {name: str(gradient.dtype) for name, gradient in found.items()}
    gradients.place(layout.parameters, dtypes | missing, in_snapshot, found)
    if division.digest(readings.sample(layout.views).values) != described["digest"]:
        raise RestoreError("the tensors that were rebuilt from the mirror differ from its snapshot's samples")
    return list(missing)


def _load(
    source: MirroredTensors, optimizers: Mapping[str, Optimizer], restore: TensorRestore
) -> dict[int, Tensor]:
    """Load the optimizers, and return the mirror's gradients by the parameter's id.

    Each `.grad` stays the same object, but lends its memory to the replay unless that holds restored contents.
    """
    shard = shard_of(optimizers)
    parameters = {id(parameter): parameter for parameter in shard.tensors.values()}
    own = {key: parameter.grad for key, parameter in parameters.items()}
    stepping = updated_by(restore.optimizer)
    keys = {key: key for state in _states(optimizers) for key in state}
    for member in optimizers.values():
        member.state.clear()  # the heap may have found another use for the warm-up's storages
    try:
        for key, parameter in parameters.items():
            if key not in stepping or not _can_lend(parameter.grad, restore):
                parameter.grad = None
        source.load_shard(shard)
        for state in _states(optimizers):
            _share_keys(state, keys)
        return {key: one.grad for key, one in parameters.items() if one.grad is not None}
    finally:
        for key, parameter in parameters.items():
            parameter.grad = own[key]


def _can_lend(gradient: Tensor | None, restore: TensorRestore) -> bool:
    if gradient is None or not has_storage(local := local_tensor(gradient)):
        return False
    storage = local.untyped_storage()
    if restore.slots.find(storage) is not None:
        return False
    match restore.binder.descriptions.get(id(storage)):
        case None | (scratch_buffers.SCRATCH, _, _, (), _):
            return local.is_cuda  # a small storage on the host is restored without a slot
    return False


def _states(optimizers: Mapping[str, Optimizer]) -> list[dict[Any, Any]]:
    return [one for member in optimizers.values() for one in member.state.values() if isinstance(one, dict)]


def _share_keys(state: dict[Any, Any], own: Mapping[Any, Any]) -> None:
    """Replace decoded keys with the objects that the script's setup or the optimizer's code would have used.

    Pickle writes a string once if it is one object, so this decides the bytes of a saved state.
    """
    items = list(state.items())
    state.clear()
    state.update((own.get(key, sys.intern(key)) if type(key) is str else key, value) for key, value in items)


def _reorder(optimizer: Optimizer, parameters: Sequence[Tensor]) -> None:
    """Restore the order of `state`, which shows in `state_dict()` and decides the order of the regions."""
    for parameter in parameters:
        optimizer.state[parameter] = optimizer.state.pop(parameter, {})


def _bind(restore: TensorRestore, alive: Mapping[int, Optimizer]) -> StorageLayout:
    """Move optimizer state into the storages that the heap has given to the script's own references to it."""
    layout, moved = StorageLayout(OptimizerValues(alive)), False
    for region in layout.regions:
        bound = restore.binder.storages.get(region.name, region.storage)
        if bound is not region.storage and region.role is StorageRole.STATE:
            if bound.nbytes() != region.storage.nbytes():
                raise RestoreError(f"{region.name} has another size in the mirror")
            local = local_tensor(region.tensor)
            memory.view_of(bound).copy_(region.data)
            local.set_(bound, local.storage_offset(), local.shape, local.stride())
            moved = True
    if unfilled := restore.binder.storages.keys() - set(layout.names):
        raise RestoreError(f"the mirror does not hold {min(unfilled)}")
    return StorageLayout(OptimizerValues(alive)) if moved else layout
