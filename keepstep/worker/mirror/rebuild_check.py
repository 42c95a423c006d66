"""`RebuildCheck`, which finds out while the job is healthy whether a mirror could be rebuilt.

A drill finds that too, but needs the memory for a second shard. This check runs the rebuild's own code on meta
tensors, which have no elements, and compares the result's structure with the live one.
"""

from __future__ import annotations

import contextlib
import copy
import math
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from keepstep.worker.mirror.gradient_entries import GroupPlan
from keepstep.worker.mirror.layout import MirrorLayout
from keepstep.worker.mirror.shard import distribution, structure
from keepstep.worker.mirror.shard.distribution import Sharding
from keepstep.worker.mirror.shard.shard import (
    Address,
    Codec,
    Shard,
    ShardContents,
    UnsupportedStateError,
    local,
)
from keepstep.worker.mirror.shard.structure import PendingDescription
from keepstep.worker.mirror.shard.subclasses import flattened
from keepstep.worker.mirror.survey import ShardSurvey
from keepstep.worker.mirror.transport.entries import EntryFormat, read_header


class RebuildCheck:
    """Checks one layout's bases and gradients. A step in which no structure has changed costs a few comparisons.

    The methods raise UnsupportedStateError with the reason why a rebuild would fail or give another structure.
    """

    def __init__(self, layout: MirrorLayout, codec: Codec) -> None:
        self._layout = layout
        self._codec = codec
        self._structure: object = None
        self._plans: weakref.WeakSet[GroupPlan] = weakref.WeakSet()
        self._shardings: dict[str, Sharding] = {}

    def check_state(self, shard: Shard, survey: ShardSurvey, description: PendingDescription) -> None:
        """Check that the description and the bases lead to the shard's parameters and optimizer state."""
        if description.structure == self._structure:
            return
        self._structure = description.structure
        encoded = self._codec.encode(description.read())
        # An optimizer of the script's class could reach the live state through a property.
        stand_in: Any = copy.copy(shard)
        stand_in.optimizers = {owner: SimpleNamespace(state={}) for owner in shard.optimizers}
        stand_in.tensors = {name: _without_elements(tensor) for name, tensor in shard.tensors.items()}
        contents = ShardContents(
            tensors={name: local(tensor) for name, tensor in stand_in.tensors.items()},
            states={name: {} for name in shard.tensors},
            attributes={owner: {} for owner in shard.optimizers},
            shared={},
        )
        with _rebuilding("the optimizer state"):
            described = structure.expand(self._codec.decode(encoded))
            structure.conform(contents, described)
            structure.install(stand_in, contents, described)
        for name, states in survey.contents.states.items():
            for owner in states:
                live = shard.optimizers[owner].state[shard.tensors[name]]
                _compare_state(name, live, stand_in.optimizers[owner].state.get(stand_in.tensors[name], {}))
        bases = (survey.base(self._layout, group).format for group in range(len(self._layout.groups)))
        needed = {
            address: tensor.numel() for name in contents.tensors for address, tensor in contents.bulk(name)
        }
        for (name, _, key), elements, expected in _gaps(bases, needed):
            subject = f"the state {key} of {name}" if key else name
            raise UnsupportedStateError(
                f"the mirror holds {elements} elements of {subject}, and a rebuild needs {expected}"
            )

    def check_gradients(
        self, shard: Shard, plans: Collection[GroupPlan], shardings: Mapping[str, Sharding]
    ) -> None:
        """Check that the entries and the shardings of a logged update lead to the shard's gradients."""
        if not shardings.items() <= self._shardings.items():
            self._shardings.update(shardings)
            for name, sharding in shardings.items():
                _check_sharding(name, shard.tensors[name], sharding)
        if self._plans.issuperset(plans):
            return
        self._plans.update(plans)
        needed = {
            (name, "", ""): math.prod(distribution.part_shape(shard.tensors[name], shardings.get(name)))
            for plan in plans
            for name in plan.names
        }
        for (name, _, _), elements, expected in _gaps((plan.format for plan in plans), needed):
            raise UnsupportedStateError(
                f"the mirror holds {elements} elements of the gradient of {name}, and a rebuild needs {expected}"
            )


def check_separate_memory(contents: ShardContents) -> None:
    """Raise UnsupportedStateError if a state tensor shares its memory with a parameter or another one.

    In transparent mode, a rebuild allocates each of them anew.
    """
    parameters = {_storage(tensor): name for name, tensor in contents.tensors.items()}
    for owner in contents.attributes:  # a wrapper may show the state of its inner optimizer as its own
        users = dict(parameters)
        for name, states in contents.states.items():
            for key, value in states.get(owner, {}).items():
                if isinstance(value, Tensor) and value.numel():
                    subject = f"the state {key} of {name}"
                    if (other := users.setdefault(_storage(value), subject)) != subject:
                        raise UnsupportedStateError(f"{subject} shares its memory with {other}")


def _storage(tensor: Tensor) -> int:
    return torch._C._storage_address(tensor)  # type: ignore[attr-defined]


def _without_elements(tensor: Tensor) -> Tensor:
    part = torch.empty_like(local(tensor), device="meta")
    return distribution.distributed(part, distribution.distribution_of(tensor), tensor, tensor.stride())


@contextlib.contextmanager
def _rebuilding(subject: str) -> Iterator[None]:
    try:
        yield
    except (MemoryError, torch.OutOfMemoryError):
        raise
    except Exception as error:
        raise UnsupportedStateError(
            f"a rebuild of {subject} would fail ({type(error).__name__}: {error})"
        ) from error


def _compare_state(name: str, live: Mapping[str, Any], rebuilt: Mapping[str, Any]) -> None:
    found = flattened(rebuilt)
    for key, value in flattened(live).items():
        if key not in found or (
            isinstance(value, Tensor) and not distribution.is_distributed_like(found[key], value)
        ):
            raise UnsupportedStateError(
                f"a rebuild would not give the state {key} of {name} its key, mesh and placements"
            )


def _check_sharding(name: str, parameter: Tensor, sharding: Sharding) -> None:
    assert parameter.grad is not None
    like = _without_elements(parameter)
    with _rebuilding(f"the gradient of {name}"):
        gradient = distribution.as_gradient(
            distribution.empty_part(like, sharding, like.dtype), like, sharding
        )
    if not distribution.is_distributed_like(gradient, parameter.grad):
        raise UnsupportedStateError(f"the gradient of {name} is not on the mesh of its parameter")


def _gaps(
    entries: Iterable[EntryFormat], needed: Mapping[Address, int]
) -> Iterator[tuple[Address, int, int]]:
    """Yield each tensor that the entries do not fill exactly, with the elements that they fill and that it has."""
    filled = dict.fromkeys(needed, 0)
    for entry in entries:
        for name, owner, key, start, elements, _ in read_header(entry.header)[0]:
            if start <= filled.setdefault((name, owner, key), 0):
                filled[name, owner, key] = max(filled[name, owner, key], start + elements)
    for address, elements in filled.items():
        if elements != needed.get(address, 0):
            yield address, elements, needed.get(address, 0)
