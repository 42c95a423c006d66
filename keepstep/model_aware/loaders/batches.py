"""Detect in-place changes to a batch, and copy batches.

A retried step must see the batch as it was first delivered. Dicts, lists, tuples, named tuples and
dataclasses are inspected. Other objects and numpy arrays are opaque, so a batch that contains them never
counts as intact.
"""

from __future__ import annotations

import dataclasses
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from keepstep.model_aware.state.containers import IMMUTABLE
from keepstep.worker.tensors.tensors import version


class TrackedBatch:
    """One batch of the current step.

    Attributes:
        rng: The global random state at the start of the batch's block.
        generator_states: Each other generator that the fetch may have used, with its state afterwards.
    """

    def __init__(
        self, batch: Any, rng: dict[str, Any], generator_states: Sequence[tuple[Any, Any]] = ()
    ) -> None:
        self.batch = batch
        self.rng = rng
        self.generator_states = generator_states
        self._leaves = _leaves(batch, [])  # keep references, because IDs of freed objects are reused
        self._versions = _versions(self._leaves)

    def is_changed(self) -> bool:
        """Return whether a tensor was modified in place, or an item was replaced, added or removed."""
        if self.batch is None:
            return False
        now = _leaves(self.batch, [])
        same = len(now) == len(self._leaves) and all(map(operator.is_, now, self._leaves))
        return not same or _versions(now) != self._versions

    def is_intact(self) -> bool:
        """Return whether the batch is known to be unchanged."""
        plain = all(type(leaf) in IMMUTABLE or isinstance(leaf, Tensor) for leaf in self._leaves)
        return plain and not self.is_changed()


def _leaves(batch: Any, found: list[Any]) -> list[Any]:
    """Append the leaves and keys of a nested batch to `found` in a fixed order, and return it."""
    if type(batch) in IMMUTABLE or isinstance(batch, Tensor):
        found.append(batch)
    elif isinstance(batch, (list, tuple)):
        for value in batch:
            _leaves(value, found)
    elif isinstance(batch, Mapping):
        _leaves(list(batch.items()), found)
    elif dataclasses.is_dataclass(batch) and not isinstance(batch, type):
        _leaves([getattr(batch, field.name) for field in dataclasses.fields(batch)], found)
    else:
        found.append(batch)
    return found


def _versions(leaves: list[Any]) -> list[int]:
    return [version(leaf) for leaf in leaves if isinstance(leaf, Tensor)]


def clone(batch: Any) -> Any:
    """Return a copy of the tensors and containers in `batch`. Other leaves are shared."""
    return _mapped(batch, _copy_tensor)


def _copy_tensor(tensor: Tensor) -> Tensor:
    copied = tensor.detach().clone().requires_grad_(tensor.requires_grad)
    return copied.pin_memory() if tensor.is_pinned() else copied


def _mapped(batch: Any, change: Callable[[Tensor], Tensor]) -> Any:
    if isinstance(batch, Tensor):
        with torch.no_grad():
            return change(batch)
    if isinstance(batch, Mapping):
        items = {key: _mapped(value, change) for key, value in batch.items()}
        return items if type(batch) is dict else _rebuilt(batch, items)
    if isinstance(batch, tuple) and hasattr(batch, "_fields"):
        return type(batch)(*(_mapped(value, change) for value in batch))
    if isinstance(batch, (list, tuple)):
        return _rebuilt(batch, [_mapped(value, change) for value in batch])
    if dataclasses.is_dataclass(batch) and not isinstance(batch, type):
        names = [field.name for field in dataclasses.fields(batch) if field.init]
        return dataclasses.replace(batch, **{name: _mapped(getattr(batch, name), change) for name in names})
    return batch


def _rebuilt(container: Any, items: Any) -> Any:
    """Convert `items` to the container's class if its constructor accepts them, as BatchEncoding's does."""
    try:
        return type(container)(items)
    except TypeError:
        return items
