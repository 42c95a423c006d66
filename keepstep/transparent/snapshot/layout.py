"""Reads and writes objects whose whole state is their attributes, their slots and the items of a built-in base.

Only the methods of the built-in base are used, so none of the object's own code runs.
"""

from __future__ import annotations

import gc
import sys
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass
from itertools import chain
from typing import Any

from keepstep.system.attributes import slots_of
from keepstep.transparent.process import cpython
from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.snapshot.images.nodes import is_inline
from keepstep.transparent.snapshot.modules import per_class, type_name

_SCALAR_BASES: dict[type, Any] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: bytes.__bytes__,
}
_CONTAINERS = (OrderedDict, defaultdict, dict, list, set, deque, tuple, frozenset)
#: The built-in bases by name, most specific first.
BASES: dict[str, Any] = {base.__name__: base for base in (*_CONTAINERS, *_SCALAR_BASES, object)}
_VARIABLE_SIZE = (tuple, int, bytes)
_POINTER_BYTES = 8
_SIMPLE_KEYS = frozenset({str, int})


@dataclass(frozen=True, slots=True)
class InstanceLayout:
    """Where the instances of a class keep their state."""

    cls: Any
    name: str
    base: Any
    slots: tuple[Any, ...]
    slot_names: tuple[str, ...]

    @property
    def is_mapping(self) -> bool:
        return issubclass(self.base, dict)

    @property
    def is_set(self) -> bool:
        return self.base is set or self.base is frozenset

    @property
    def is_immutable(self) -> bool:
        return self.base in (tuple, frozenset) or self.base in _SCALAR_BASES

    def length(self, obj: Any) -> int:
        return 0 if self.base is object or self.base in _SCALAR_BASES else self.base.__len__(obj)

    def shape(self, obj: Any) -> Any:
        """Return what the items do not tell: a deque's `maxlen`, or the hash table of a set."""
        if self.is_set:
            return cpython.read_set_table(obj) if self.base.__len__(obj) else None
        return vars(deque)["maxlen"].__get__(obj) if self.base is deque else None

    def head(self, obj: Any) -> list[Any]:
        """Return the class, the attribute dict and the slots. The first two are None for built-in types."""
        if self.cls is not self.base:
            head = [self.cls, cpython.instance_dict(obj) if self.cls.__dictoffset__ else None]
        elif self.cls is OrderedDict and gc.get_referents(obj):
            head = [None, obj.__dict__]  # not for empty ones: each module has a dozen of those
        else:
            head = [None, None]
        return head + [read_slot(slot, obj) for slot in self.slots] if self.slots else head

    def items(self, obj: Any) -> list[Any]:
        """Return the items, in one step that no other thread can interrupt. A mapping's keys and values alternate."""
        base = self.base
        if base is object:
            return []
        if base in _SCALAR_BASES:
            return [_SCALAR_BASES[base](obj)]
        if base is OrderedDict:
            return _ordered_items(obj)
        return list(chain.from_iterable(dict.items(obj)) if self.is_mapping else base.__iter__(obj))

    def create(self, items: list[Any], maxlen: int | None) -> Any:
        """Return an instance without attributes. Only an immutable one gets its items here."""
        if self.base in _SCALAR_BASES:
            return self.base.__new__(self.cls, items[0])
        if self.is_immutable:
            try:
                return self.base.__new__(self.cls, items)
            except TypeError:  # a tuple that is defined in C
                return self.cls(items)
        try:
            obj = self.base.__new__(self.cls)
        except TypeError:  # a class that is defined in C
            obj = self.cls.__new__(self.cls)
        if self.base is deque:
            deque.__init__(obj, (), maxlen)
        return obj

    def fill(self, obj: Any, head: list[Any], items: list[Any]) -> None:
        """Give `obj` the results of `head` and `items`. What is already right is not touched."""
        if head[1] is not None and cpython.instance_dict(obj) is not head[1]:
            cpython.set_instance_dict(obj, head[1])
        for slot, value in zip(self.slots, head[2:], strict=True):
            if value is not EMPTY:
                slot.__set__(obj, value)
            elif read_slot(slot, obj) is not EMPTY:
                slot.__delete__(obj)
        if self.base is not object and not self.is_immutable:
            self._fill_items(obj, items)
        if self.cls is OrderedDict and head[1] is None and not items and gc.get_referents(obj):
            # It has had items in this process only, so `head` has given it an attribute dict.
            cpython.replace_field(obj, obj.__dict__, EMPTY)

    def _fill_items(self, obj: Any, items: list[Any]) -> None:
        base, old = self.base, self.items(obj)
        hashed = items[::2] if self.is_mapping else items if base is set else []
        # An object's hash may have changed with its attributes.
        stable = _SIMPLE_KEYS.issuperset(map(type, hashed))
        if cpython.same_items(old, items) and (stable or all(map(is_inline, hashed))):
            return
        if not self.is_mapping:
            base.clear(obj)
            (set.update if base is set else base.extend)(obj, items)
            return
        if not (stable and _same_keys(old[::2], hashed)):
            base.clear(obj)
        for key, value in zip(hashed, items[1::2], strict=True):
            base.__setitem__(obj, key, value)


def _same_keys(old: list[Any], new: list[Any]) -> bool:
    return _SIMPLE_KEYS.issuperset(map(type, old)) and old == new


def read_slot(slot: Any, obj: Any) -> Any:
    """Return the value of a slot, given its descriptor, or EMPTY."""
    try:
        return slot.__get__(obj)
    except AttributeError:
        return EMPTY


def _ordered_items(mapping: Any) -> list[Any]:
    pairs = list(dict.items(mapping))
    if _SIMPLE_KEYS.issuperset(map(type, dict.keys(mapping))):
        return list(chain.from_iterable(OrderedDict.items(mapping)))
    # Iterating would call the keys' `__hash__`. The collector visits them in order, before the plain dict's items.
    by_key = {id(pair[0]): pair for pair in pairs}
    order = dict.fromkeys(map(id, gc.get_referents(mapping)))
    return list(chain.from_iterable(by_key[key] for key in order if key in by_key))


@per_class
def layout_of(cls: Any) -> InstanceLayout | None:
    """Return the layout of `cls`, or None if its instances have fields that only C code can see."""
    base: Any = next(base for base in BASES.values() if issubclass(cls, base))
    slots = slots_of(cls)
    visible = len(slots) + (cls.__weakrefoffset__ > 0 >= base.__weakrefoffset__)
    visible += cls.__dictoffset__ > 0 >= base.__dictoffset__
    if base not in _VARIABLE_SIZE and cls.__basicsize__ > base.__basicsize__ + _POINTER_BYTES * visible:
        return None
    if base is defaultdict:
        slots["default_factory"] = vars(defaultdict)["default_factory"]
    return InstanceLayout(cls, sys.intern(type_name(cls)), base, tuple(slots.values()), tuple(slots))


def rebuild(cls: type, head: list[Any], items: list[Any], maxlen: int | None) -> Any:
    """Return a new instance of `cls` from the parts that its layout has read."""
    layout = layout_of(cls)
    assert layout is not None
    obj = layout.create(items, maxlen)
    layout.fill(obj, head, items)
    return obj
