"""A three-way merge of nested plain values: those of the old setup, of the new setup and of the checkpoint."""

from __future__ import annotations

import copy
import hashlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from keepstep.inputs.secret_values import conceal
from keepstep.model_aware.state.containers import IMMUTABLE, is_array
from keepstep.worker.tensors import serialization

ABSENT = "<not set>"
_DATA, _LARGE = "<tensor>", "<large value "
_MAX_KEPT_BYTES = 32 << 10
_MAX_SEQUENCE_ITEMS = 64  # a longer sequence is one value


@dataclass(frozen=True, slots=True)
class ValueChange:
    """A value in which the two setups differ. `path` is a registered name, followed by keys and indices."""

    path: tuple[Any, ...]
    old: Any
    new: Any
    saved: Any

    @property
    def name(self) -> str:
        first, *keys = self.path
        return str(first) + "".join(f".{key}" if str(key).isidentifier() else f"[{key!r}]" for key in keys)

    def describe(self) -> str:
        """Name the change, without showing a secret."""
        return f"{self.name} was {self._shown(self.old)} and is {self._shown(self.new)}"

    def _shown(self, value: Any) -> str:
        if isinstance(value, str) and value.startswith((ABSENT, _LARGE, _DATA)):
            return value
        return conceal(self.name, repr(value.tolist() if isinstance(value, Tensor) else value))


def is_equal(first: Any, second: Any) -> bool:
    """Compare by content, so that NaN equals itself."""
    return first is second or serialization.to_comparable(first) == serialization.to_comparable(second)


def _is_data(value: Any) -> bool:
    """Tensors and random states are never settings: a setup may well draw other ones each time."""
    return (
        isinstance(value, Tensor) or is_array(value) or (isinstance(value, dict) and "bit_generator" in value)
    )


def holds_data(value: Any) -> bool:
    """Return whether replacing `value` would replace a tensor, an array or a random state."""
    items = (
        value.values()
        if isinstance(value, dict)
        else value
        if isinstance(value, list | tuple | deque)
        else ()
    )
    return _is_data(value) or any(map(holds_data, items))


def summarize(value: Any) -> Any:
    """Return a small copy for comparisons, without tensors and with digests in place of large values."""
    if _is_data(value):
        return _DATA
    if type(value) in IMMUTABLE and not isinstance(value, str | bytes):
        return value
    if isinstance(value, dict):
        value = {key: summarize(item) for key, item in value.items()}
    elif isinstance(value, list | tuple | deque):
        value = list(map(summarize, value))
    data = serialization.to_comparable(value)
    if len(data) > _MAX_KEPT_BYTES or (isinstance(value, list) and len(value) > _MAX_SEQUENCE_ITEMS):
        return f"{_LARGE}{hashlib.sha256(data).hexdigest()[:12]}>"
    return copy.copy(value)


def merge(change: ValueChange, resolve: Callable[[ValueChange], Any]) -> Any:
    """Return a copy of `change.saved`, with the result of `resolve` for each innermost value that differs.

    Where `change.old` is a summary, `resolve` also gets values that differ only from their summary.
    """
    values = old, new, saved = change.old, change.new, change.saved
    if all(isinstance(value, dict) for value in values):
        merged = copy.copy(saved)
        for key in {**old, **new}:
            item = merge(
                ValueChange((*change.path, key), *(value.get(key, ABSENT) for value in values)), resolve
            )
            if item is ABSENT:
                merged.pop(key, None)
            else:
                merged[key] = item
        return merged
    if all(type(value) in (list, tuple) for value in values) and len(old) == len(new) == len(saved):
        triples = enumerate(zip(*values, strict=True))
        return type(saved)(merge(ValueChange((*change.path, at), *items), resolve) for at, items in triples)
    return saved if is_equal(old, new) else resolve(change)
