"""Watches compare variables and objects with what they held at the last look.

An unchanged watch is checked without a Python-level loop. A watch holds the old values, so their addresses cannot be
reused by new ones.
"""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from operator import is_
from typing import Any, NamedTuple

from keepstep.transparent.census import exemptions
from keepstep.transparent.census.objects import Probe, same_value

ABSENT = object()
_BOUNDARY = object()
_SEPARATOR = (_BOUNDARY,)


class Variable(NamedTuple):
    """A module's global, or an attribute of one of its classes (`Class.name`)."""

    module: str
    name: str

    def __str__(self) -> str:
        return f"{self.module}.{self.name}"


@dataclass(frozen=True, slots=True)
class LibraryChange:
    """A variable was rebound, or `obj`, which it leads to, has changed.

    Attributes:
        old: What the variable or the object referred to. Empty if the change is of another kind.
        new: What it refers to now.
        is_first_use: Whether a cached function has only built its result, as a replacement's would.
    """

    variable: Variable
    obj: object = ABSENT
    old: Sequence[object] = ()
    new: Sequence[object] = ()
    is_first_use: bool = False


def _identical(old: Collection[object], new: Collection[object]) -> bool:
    return len(old) == len(new) and all(map(is_, old, new))


class Namespace:
    """The variables of a module or class."""

    __slots__ = ("_old", "module", "prefix", "variables")

    def __init__(self, module: str, prefix: str, variables: dict[str, Any]) -> None:
        self.module, self.prefix, self.variables = module, prefix, variables
        self._old = variables.copy()

    def items(self) -> Iterator[tuple[str, object]]:
        """Iterate over the variables as of the last look."""
        return iter(self._old.items())

    def held(self) -> list[object]:
        """Return the values as of the last look."""
        return list(self._old.values())

    def held_by_variable(self) -> Iterator[tuple[Variable, list[object]]]:
        """Iterate over `held`, without what is exempt."""
        for name, value in self._old.items():
            if (
                not exemptions.is_special(name)
                and f"{self.module}.{self.prefix}{name}" not in exemptions.NAMES
            ):
                yield Variable(self.module, self.prefix + name), [value]

    def compare(self) -> list[tuple[str, object, object]]:
        """Return the name, old value and new value of each variable that has changed since the last look."""
        old = self._old
        if _identical(old.values(), list(self.variables.values())):
            return []
        new = self._old = self.variables.copy()
        names = [name for name in (*new, *old) if type(name) is str]
        pairs = ((name, old.get(name, ABSENT), new.get(name, ABSENT)) for name in dict.fromkeys(names))
        return [pair for pair in pairs if not same_value(pair[1], pair[2])]


class ObjectGroup:
    """Objects whose references to other objects are compared in one call."""

    def __init__(self, objects: list[object], variables: list[Variable]) -> None:
        self._variables = variables
        self._objects: list[object] = [_SEPARATOR] * (2 * len(objects))
        self._objects[::2] = objects
        self._old = gc.get_referents(*self._objects)
        # The collector skips keys that are strings.
        self._dicts: list[Any] = [obj for obj in objects if issubclass(type(obj), dict)]
        self._keys = self._read_keys()

    def _read_keys(self) -> list[tuple[object, ...]]:
        return list(map(tuple, map(dict.keys, self._dicts)))  # a subclass may override `__iter__`

    @property
    def containers(self) -> list[Any]:
        """The dicts, lists, sets and deques, including instances of their subclasses."""
        return [obj for obj in self._objects[::2] if issubclass(type(obj), (dict, list, set, deque))]

    def members(self) -> Iterator[tuple[Variable, object]]:
        """Iterate over the objects, each with its variable."""
        return zip(self._variables, self._objects[::2], strict=True)

    def held(self) -> list[object]:
        """Return what the objects referred to at the last look."""
        return self._old

    def held_by_variable(self) -> Iterator[tuple[Variable, list[object]]]:
        """Iterate over `held`, with one item for each object."""
        return zip(self._variables, _split(self._old), strict=True)

    def compare(self) -> list[LibraryChange]:
        """Return the objects that have changed since the last look."""
        old, new = self._old, gc.get_referents(*self._objects)
        old_keys, keys = self._keys, self._read_keys()
        if _identical(old, new) and _identical(gc.get_referents(*old_keys), gc.get_referents(*keys)):
            return []
        self._old, self._keys = new, keys
        renamed = {
            id(obj)
            for obj, was, now in zip(self._dicts, old_keys, keys, strict=True)
            if len(was) == len(now)
            and any(type(a) is str and not same_value(a, b) for a, b in zip(was, now, strict=True))
        }
        rows = zip(self._variables, self._objects[::2], _split(old), _split(new), strict=True)
        return [
            LibraryChange(variable, obj) if id(obj) in renamed else LibraryChange(variable, obj, was, now)
            for variable, obj, was, now in rows
            if id(obj) in renamed or _differ(obj, was, now)
        ]

    def remove(self, objects: set[int]) -> None:
        """Stop watching the objects with these ids, and release what they held."""
        rows = zip(self._variables, self._objects[::2], _split(self._old), strict=True)
        kept = [row for row in rows if id(row[1]) not in objects]
        dicts = [pair for pair in zip(self._dicts, self._keys, strict=True) if id(pair[0]) not in objects]
        self._dicts, self._keys = [obj for obj, _ in dicts], [keys for _, keys in dicts]
        self._variables = [variable for variable, _, _ in kept]
        self._objects = [item for _, obj, _ in kept for item in (obj, _SEPARATOR)]
        self._old = [item for _, _, held in kept for item in (*held, _BOUNDARY)]


def _split(referents: list[object]) -> Iterator[list[object]]:
    start = 0
    for end, referent in enumerate(referents):
        if referent is _BOUNDARY:
            yield referents[start:end]
            start = end + 1


def _differ(obj: object, old: list[object], new: list[object]) -> bool:
    if len(old) == len(new) and all(map(same_value, old, new)):
        return False
    if type(obj) is dict:
        cached = {id(obj[name]) for name in exemptions.ATTRIBUTES if name in obj}
        return not cached or not _identical(
            *([x for x in held if id(x) not in cached] for held in (old, new))
        )
    if type(obj) is list or type(obj) is set:
        return True
    # An instance refers to its attributes directly until something asks for its `__dict__`.
    before = set(map(id, old))
    created = [item for item in new if type(item) is dict and id(item) not in before]
    if len(created) != 1:
        return True
    return before != {id(item) for item in (*new, *created[0].values()) if item is not created[0]}


class NativeState:
    """An object with state that only a probe can see, such as a random number generator."""

    __slots__ = ("_obj", "_old", "_probe", "_variable")

    def __init__(self, variable: Variable, obj: object, probe: Probe) -> None:
        self._variable, self._obj, self._probe = variable, obj, probe
        self._old = self._read()

    def _read(self) -> object:
        try:
            return self._probe(self._obj)
        except Exception:
            # This equals no other reading, so the object is adopted, or the census fails and names it.
            return object()

    def compare(self) -> list[LibraryChange]:
        """Return the object if it has changed since the last look."""
        old, self._old = self._old, self._read()
        return [] if old == self._old else [LibraryChange(self._variable, self._obj)]

    def remove(self, objects: set[int]) -> None:
        """Stop watching the object if it has one of these ids."""
        if id(self._obj) in objects:
            self._obj, self._old, self._probe = None, None, lambda _: None
