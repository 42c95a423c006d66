"""Tells at C speed whether objects still refer to the same objects, without keeping any of them alive.

A signature holds only addresses. An address that is reused does no harm: whatever object is there now is checked
in its turn, and the plain values that nodes hold inline are kept alive, so their addresses are not reused.
"""

from __future__ import annotations

import gc
from array import array
from itertools import chain
from typing import Any

from keepstep.transparent import cpython
from keepstep.transparent.snapshot.kinds.base import CaptureContext, ObjectKind

_SEPARATOR = (object(),)  # or an item could move unnoticed from the end of one list to the start of the next


def referents(obj: Any) -> list[Any]:
    """Return everything that the description of a watched object depends on."""
    found = gc.get_referents(obj)
    found.append(type(obj))
    if issubclass(type(obj), dict):
        found += dict.keys(obj)  # the collector skips keys that are strings
        if cpython.DICTS_HIDE_VALUES:
            found += dict.values(obj)
    return found


class WatchedBatch:
    """Objects that have not changed for some time, and are checked together.

    Attributes:
        members: The addresses of the objects.
        links: The addresses of the objects that they refer to.
    """

    def __init__(self, members: list[int], watched: list[Any], links: set[int]) -> None:
        self.members, self.links = frozenset(members), frozenset(links)
        self._objects = array("Q", chain.from_iterable((id(obj), id(_SEPARATOR)) for obj in watched))
        dicts = [obj for obj in watched if issubclass(type(obj), dict)]
        self._dicts = array("Q", [id(one) for one in dicts if cpython.DICTS_HIDE_VALUES or dict.__len__(one)])
        self._signature = cpython.item_addresses(self._referents())

    def _referents(self) -> list[Any]:
        objects, dicts = cpython.objects_at(self._objects), cpython.objects_at(self._dicts)
        found = gc.get_referents(*objects)
        found += map(type, objects[::2])
        found += chain.from_iterable(map(dict.keys, dicts))
        if cpython.DICTS_HIDE_VALUES:
            found += chain.from_iterable(map(dict.values, dicts))
        return found

    def check(self, capture: CaptureContext) -> list[Any] | None:
        """Return what the members refer to, or None if that has changed. All members must be alive."""
        try:
            found = self._referents()
        except TypeError:  # another object has the address of a dict
            return None
        return found if cpython.item_addresses(found) == self._signature else None


class StampedBatch:
    """Objects of one type, such as parameters, whose stamps have stayed the same. It is used like a `WatchedBatch`."""

    def __init__(
        self, kind: ObjectKind, type_address: int, stamps: dict[int, object], links: set[int]
    ) -> None:
        self.members, self.links = frozenset(stamps), frozenset(links)
        self._kind, self._type_address = kind, type_address
        self._objects, self._stamps = array("Q", stamps), list(stamps.values())

    def check(self, capture: CaptureContext) -> list[Any] | None:
        """Return the members, or None if any has changed. All must be alive."""
        objects = cpython.objects_at(self._objects)
        is_same_type = set(map(id, map(type, objects))) == {self._type_address}
        return objects if is_same_type and self._kind.stamps(objects, capture) == self._stamps else None


Batch = WatchedBatch | StampedBatch
