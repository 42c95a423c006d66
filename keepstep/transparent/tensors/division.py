"""Divide the optimizers' tensors between a rank's mirror and its snapshot.

The mirror holds parameters, optimizer state and the gradients of the coming update. The snapshot holds the other
tensors of the optimizers, such as a learning rate, in slots of their own.
"""

from __future__ import annotations

import weakref
import zlib
from collections.abc import Collection, Mapping, Sequence
from itertools import chain, count

from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from keepstep.transparent.tensors.optim import zero
from keepstep.transparent.tensors.optim.optimizers import family_of, updated_by
from keepstep.transparent.tensors.optim.traits import hides_parameters, parameters_of
from keepstep.transparent.tensors.storages.layout import Region, StorageLayout, StorageRole, has_storage
from keepstep.worker.mirror.shard.shard import Shard
from keepstep.worker.tensors.tensors import local_tensor
from keepstep.worker.tensors.value_format import Segment


def mirrored_optimizers(alive: Mapping[int, Optimizer]) -> dict[str, Optimizer]:
    """Return the optimizers whose tensors are in the mirror, by names that a replacement has too."""
    return {
        f"{ordinal}.{position}": member
        for ordinal in sorted(alive)
        for position, member in enumerate(family_of(alive[ordinal]))
        if not zero.is_zero(member)
    }


def shard_of(optimizers: Mapping[str, Optimizer]) -> Shard:
    """Return what a mirror holds of a result of `mirrored_optimizers`."""
    owned = {name: parameters_of(member) for name, member in optimizers.items() if hides_parameters(member)}
    names = {id(member): name for name, member in optimizers.items()}
    wrappers = {
        name: inner
        for name, member in optimizers.items()
        if (inner := [names[key] for key in map(id, family_of(member)[1:]) if key in names])
    }
    return Shard(optimizers, owned=owned, wrappers=wrappers)


def slot_of_region(index: int) -> int:
    """Return the slot of a layout's region. It is equal in a rank and its replacement, whatever else they hold."""
    return -2 - index


class _DividedRegions:
    """The part of a `Division` that holds as long as its arguments do. `mirrored` has the ids of parameters."""

    def __init__(self, layout: StorageLayout, mirrored: set[int], overwritten: set[Region]) -> None:
        self.mirrored = mirrored
        self.overwritten = overwritten
        self.in_snapshot: dict[int, Region] = {}
        self.obstacle = ""
        self.restored = [index for index, region in enumerate(layout.regions) if region not in overwritten]
        for index in self.restored:
            region = layout.regions[index]
            # The rest of a DTensor's storage is padding.
            whole = region.used_bytes >= region.data.numel() or isinstance(region.tensor, DTensor)
            if region.role is StorageRole.STATE:
                if not whole:
                    self.obstacle = f"{region.name} is part of a larger tensor"
            elif not (whole and id(region.tensor) in mirrored):
                self.in_snapshot[index] = region


_last_divided: weakref.WeakKeyDictionary[StorageLayout, _DividedRegions] = weakref.WeakKeyDictionary()


class Division:
    """Where each region's bytes are at a commit point of `stepping`.

    Args:
        scratch: The names of the regions of which only the parameters' own elements are needed.

    Attributes:
        logged: The ids of the parameters whose gradients are in the mirror.
        in_snapshot: The regions that the mirror does not hold, by index.
        obstacle: Why the state cannot be rebuilt, or "".
    """

    def __init__(
        self,
        layout: StorageLayout,
        alive: Mapping[int, Optimizer],
        stepping: Optimizer,
        scratch: Collection[str],
    ) -> None:
        self._optimizers = mirrored_optimizers(alive)
        self.logged = updated_by(zero.local_optimizer(stepping))
        mirrored = set(map(id, chain.from_iterable(map(parameters_of, self._optimizers.values()))))
        overwritten = _overwritten_by_broadcast(layout, stepping, mirrored)
        if scratch:
            overwritten |= {
                region
                for region in layout.regions
                if region.name in scratch and id(region.tensor) in mirrored
            }
        regions = _last_divided.get(layout)
        if regions is None or regions.mirrored != mirrored or regions.overwritten != overwritten:
            regions = _last_divided[layout] = _DividedRegions(layout, mirrored, overwritten)
        self.in_snapshot = regions.in_snapshot
        self.obstacle = regions.obstacle
        self._restored = regions.restored

    def digest(self, samples: Sequence[Segment]) -> int:
        """Reduce the samples of all regions to a number that a rebuild must reproduce."""
        return sum(map(zlib.crc32, map(samples.__getitem__, self._restored)))

    def state_orders(self) -> dict[str, list[int]]:
        """Return the parameters' indices in the order of each optimizer's `state`, unless a rebuild gives that."""
        orders = {}
        for name, optimizer in self._optimizers.items():
            indices = dict(zip(map(id, parameters_of(optimizer)), count()))
            order = list(map(indices.__getitem__, filter(indices.__contains__, map(id, optimizer.state))))
            if order != sorted(order) or hides_parameters(optimizer):
                orders[name] = order
        return orders


def _overwritten_by_broadcast(layout: StorageLayout, stepping: Optimizer, mirrored: set[int]) -> set[Region]:
    """Return the regions of other ranks' ZeRO partitions, which arrive right after the update."""
    if not zero.is_zero(stepping):
        return set()
    found: dict[bool, set[Region]] = {True: set(), False: set()}
    for parameter in parameters_of(stepping):
        if has_storage(local := local_tensor(parameter)):
            region = layout.by_storage[id(local.untyped_storage())]
            found[parameter.requires_grad and id(parameter) not in mirrored].add(region)
    return {one for one in found[True] - found[False] if one.used_bytes >= one.data.numel()}
