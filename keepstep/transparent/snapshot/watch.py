"""Tells at C speed whether objects still refer to the same objects, without keeping any of them alive.

A signature holds only addresses. An address that is reused does no harm: whatever object is there now is checked
in its turn, and the plain values that nodes hold inline are kept alive, so their addresses are not reused.
"""

from __future__ import annotations

import gc
import operator
from array import array
from collections.abc import Callable, Iterable
from itertools import chain, filterfalse, repeat
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.kinds.base import CaptureContext, ObjectKind, StampGuard
from keepstep.transparent.snapshot.kinds.tensors import Storages
from keepstep.transparent.snapshot.storages import OutsideOptimizers
from keepstep.worker.process import native
from keepstep.worker.process.columns import where

_SEPARATOR = (object(),)  # or an item could move unnoticed from the end of one list to the start of the next
_COMPARISONS_BEFORE_GUARD = 2


def referents(obj: Any) -> list[Any]:
    """Return everything that the description of a watched object depends on."""
    found = gc.get_referents(obj)
    found.append(type(obj))
    if issubclass(type(obj), dict):
        found += dict.keys(obj)  # the collector skips keys that are strings
        if cpython.DICTS_HIDE_VALUES:
            found += dict.values(obj)
    return found


class ReferentWatch:
    """Compares the `referents` of many objects with what they were."""

    def __init__(self, objects: list[Any], capture: CaptureContext) -> None:
        self._capture = capture
        # Most objects of a model are empty dicts of hooks. They need no separators, since they have nothing to lose.
        empty = list(filterfalse(gc.get_referents, objects))
        empty_addresses = set(map(id, empty))
        filled = [obj for obj in objects if id(obj) not in empty_addresses]
        separated = chain.from_iterable(zip(filled, repeat(_SEPARATOR)))
        self._objects = array("Q", map(id, chain(separated, empty)))
        self._first_empty = 2 * len(filled)
        candidates = objects if cpython.DICTS_HIDE_VALUES else filled
        self._dicts = array("Q", [id(obj) for obj in candidates if issubclass(type(obj), dict)])
        self._signature = cpython.item_addresses(self._referents())

    def _referents(self) -> list[Any]:
        objects = cpython.objects_at(self._objects)
        found = gc.get_referents(*objects)
        del objects[1 : self._first_empty : 2]
        found += map(type, objects)
        if self._dicts:
            dicts = cpython.objects_at(self._dicts)
            found += chain.from_iterable(map(dict.__iter__, dicts))
            if cpython.DICTS_HIDE_VALUES:
                found += chain.from_iterable(map(dict.values, dicts))
        return found

    def holds(self) -> bool:
        """Return whether the objects, which must be alive, are unchanged."""
        try:
            found = self._referents()
        except TypeError:  # another object has the address of a dict
            return False
        self._capture.held.append(found)
        return cpython.item_addresses(found) == self._signature


class NativeReferentWatch:
    """A `ReferentWatch` that builds no list of referents. It keeps alive only `links`, those that have nodes."""

    def __init__(self, objects: list[Any], links: Iterable[int], capture: CaptureContext) -> None:
        self._capture = capture
        self._objects = cpython.item_addresses(objects)
        self._links = array("Q", dict.fromkeys(links)).tobytes()
        self._signature = native.fast_checks.signature(self._objects)

    def holds(self) -> bool:
        """Return whether the objects, which must be alive, are unchanged."""
        is_same: bool = native.fast_checks.has_signature(
            self._objects, self._signature, self._links, self._capture.held
        )
        return is_same


class StampWatch:
    """Compares the stamps of objects of one type, such as parameters, with what they were."""

    def __init__(
        self, kind: ObjectKind, type_address: int, stamps: dict[int, object], capture: CaptureContext
    ) -> None:
        self._kind = kind
        self._type_address = type_address
        self._objects = array("Q", stamps)
        self._stamps = list(stamps.values())
        self._capture = capture
        self._guard: StampGuard | None = None
        self._comparisons = 0
        self._next_guard_at = _COMPARISONS_BEFORE_GUARD

    def holds(self) -> bool:
        """Return whether the objects, which must be alive, are unchanged."""
        objects = cpython.objects_at(self._objects)
        if set(map(id, map(type, objects))) != {self._type_address}:
            return False
        if self._guard is not None and self._guard(objects, self._capture):
            return True
        self._guard = None
        self._comparisons += 1
        # A guard costs several comparisons to build, so each one that fails without a change delays the next.
        if self._comparisons == self._next_guard_at:
            self._next_guard_at *= 2
            self._guard = self._kind.guard(objects, self._capture)
        return self._kind.stamps(objects, self._capture) == self._stamps


class StorageWatch:
    """Keeps the nodes of storages up to date. They have no links, so a change need not dissolve their batch.

    Args:
        on_change: Gets the addresses and the new descriptions of the storages that have changed.
    """

    def __init__(
        self,
        type_address: int,
        stamps: dict[int, object],
        capture: CaptureContext,
        on_change: Callable[[list[int], list[object]], None],
    ) -> None:
        self._type_address = type_address
        self._objects = array("Q", stamps)
        self._stamps = dict(stamps)
        self._capture = capture
        self._on_change = on_change
        self._outside_optimizers: OutsideOptimizers | None = None

    def holds(self) -> bool:
        """Update the nodes, and return False if that was not possible. The objects must be alive."""
        capture = self._capture
        storages = cpython.objects_at(self._objects)
        if not capture.with_storages or set(map(id, map(type, storages))) != {self._type_address}:
            return False
        capture.memory.storages += storages
        if self._outside_optimizers is not None and self._outside_optimizers.is_current(capture.storages):
            storages = self._outside_optimizers.select(storages)
        else:
            self._outside_optimizers = OutsideOptimizers(storages, capture.storages)
        if storages:
            self._update(list(map(id, storages)), Storages.descriptions(storages, capture))
        return True

    def _update(self, keys: list[int], descriptions: list[object]) -> None:
        has_changed = list(map(operator.ne, descriptions, map(self._stamps.__getitem__, keys)))
        if any(has_changed):
            self._stamps.update(zip(keys, descriptions, strict=True))
            self._on_change(where(keys, has_changed), where(descriptions, has_changed))


class LifetimeWatch:
    """Tells whether the same objects still live at their addresses.

    Args:
        tokens: By address, a function that returns the object while its description holds.
    """

    def __init__(self, tokens: dict[int, Callable[[], object]]) -> None:
        self._tokens = list(tokens.values())
        self._signature = array("Q", tokens).tobytes()

    def holds(self) -> bool:
        return cpython.item_addresses(list(map(operator.call, self._tokens))) == self._signature
