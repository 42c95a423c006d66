"""Values that a rank shares with its loader workers through their messages, so that a restore can repeat them.

A worker gets the rank's writes when it starts an epoch. The rank gets a worker's with the batch that follows them.
"""

from __future__ import annotations

import uuid
import weakref
from collections.abc import Mapping
from typing import Any

from torch.utils.data import get_worker_info

from keepstep.transparent.snapshot import SnapshotRule

# The rank's writes, a worker's writes since then, and the value.
Versioned = tuple[int, int, Any]

_by_key: weakref.WeakValueDictionary[str, SharedValue] = weakref.WeakValueDictionary()


class SharedValue:
    """An immutable value that can be replaced. Of two processes' values, the one with more writes is kept.

    Attributes:
        entry: The parts of a `Versioned`, in a list whose changes an inventory tracks.
    """

    def __init__(self, value: object, key: str = "") -> None:
        self.key = key or uuid.uuid4().hex
        self.entry: list[Any] = [0, 0, value]
        _by_key[self.key] = self

    def get(self) -> Any:
        return self.entry[2]

    def set(self, value: object) -> None:
        by_rank, by_worker, _ = self.entry
        self.entry[:] = (by_rank, by_worker + 1, value) if get_worker_info() else (by_rank + 1, 0, value)

    def __reduce__(self) -> tuple[Any, ...]:
        return _attach, (self.key, self.entry)


def _attach(key: str, entry: list[Any]) -> SharedValue:
    """Return the value with this key, which copies of a dataset share."""
    if (shared := _by_key.get(key)) is None:
        shared = SharedValue(None, key)
        shared.entry = entry
    return shared


def export() -> dict[str, Versioned]:
    """Return this process's values, for `merge` in another one."""
    return {key: tuple(shared.entry) for key, shared in _by_key.items()}


def merge(values: Mapping[str, Versioned]) -> None:
    """Take on those of another process's values that are newer."""
    for key, entry in values.items():
        if (shared := _by_key.get(key)) is not None and entry[:2] > tuple(shared.entry[:2]):
            shared.entry[:] = entry


class SharedValueRule(SnapshotRule):
    why_rest_is_left_out = "the key and the entry are all its state"

    def capture(self, obj: SharedValue) -> object:
        return obj.key, obj.entry

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return SharedValue(None, state[0])

    def restore(self, obj: SharedValue, state: Any) -> None:
        obj.entry = state[1]
