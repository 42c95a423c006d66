"""Records which equal strings, bytes and tuples are one object, and restores that.

Nodes store such values inline. Pickle writes an object once and then refers to it, so without this a replacement's
`torch.save` would write other bytes than the lost rank's.
"""

from __future__ import annotations

import gc
import sys
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from types import CodeType, FrameType, FunctionType
from typing import Any

from keepstep.transparent.snapshot.images.nodes import HeapNode, Table, is_inline
from keepstep.transparent.snapshot.images.pages import is_interned, pack
from keepstep.transparent.snapshot.kinds.base import Scope
from keepstep.worker.process import native

_SHAREABLE = frozenset({str, bytes, tuple})
# The children of other kinds are made for each description, so their addresses mean nothing.
_RECORDED_KINDS = frozenset(
    {"block", "box", "cell", "function", "generator", "history", "scope", "variables"}
)
_INTERNED = 1  # in place of an address
_MAX_GUESSED_LENGTH = 64  # where no identity is recorded, a string up to this length is taken as interned
_MAX_KNOWN_INTERNED = 4096

_known_interned: dict[int, str] = {}  # by address; mostly the names of attributes


def identities_of(kind: str, stored: list[Any]) -> dict[int, Any] | None:
    """Return `HeapNode.identities` for a node's children. They must stay alive for as long as the node is current."""
    if kind not in _RECORDED_KINDS:
        return None
    if native.fast_checks is not None:
        identities: dict[int, Any] = native.fast_checks.identities(stored, _INTERNED)
        return identities
    return {
        index: _INTERNED if id(child) in _known_interned else _identity(child)
        for index, child in enumerate(stored)
        if type(child) in _SHAREABLE
    }


def _identity(value: Any) -> Any:
    cls = type(value)
    if cls is tuple:
        return (id(value), *(_identity(item) if type(item) in _SHAREABLE else 0 for item in value))
    if cls is not str or not is_interned(value):
        return id(value)
    if len(_known_interned) >= _MAX_KNOWN_INTERNED:
        _known_interned.clear()
    _known_interned[id(value)] = value
    return _INTERNED


def share_values(table: Table, existing: Mapping[int, Any], own: Collection[Any]) -> None:
    """Replace the inline children in `table` with equal objects that are shared as they were in the captured process.

    The script will go on to store this process's own objects, such as the constants in its code. So where one of
    those stands for a captured value, it is used.

    Args:
        existing: The object that is restored in place, by the node's key.
        own: All objects of this process's own capture.
    """
    sharing = _Sharing()
    for key, obj in existing.items():
        if any(one != _INTERNED for one in (table[key].identities or {}).values()):
            keys = dict.keys(obj) if issubclass(type(obj), dict) else ()
            sharing.adopt([table[key]], [*gc.get_referents(obj), *keys])
    variables = [value for obj in own if type(obj) is Scope for value in obj.values.values()]
    sharing.adopt(table.values(), chain(variables, _constants(own)))
    for node in table.values():
        identities = node.identities or {}
        for index, child in enumerate(node.children):
            if type(child) in _SHAREABLE:
                node.children[index] = sharing.object_for(child, identities.get(index))


class _Sharing:
    """The object for each captured value. Its key is its address and encoding, because addresses are reused."""

    def __init__(self) -> None:
        self._objects: dict[tuple[int, bytes], Any] = {}
        self._adopted: set[int] = set()

    def adopt(self, nodes: Iterable[HeapNode], candidates: Iterable[Any]) -> None:
        """Let each candidate stand for the most used of the equal values in `nodes`."""
        uses = Counter(
            key
            for node in nodes
            for index, identity in (node.identities or {}).items()
            for key in _keys(node.children[index], identity)
            if key not in self._objects
        )
        wanted = {key[1]: key for key, _ in reversed(uses.most_common())}
        for candidate in _with_items(candidates) if wanted else ():
            if id(candidate) not in self._adopted and (key := wanted.pop(pack(candidate), None)):
                self._objects[key] = candidate
                self._adopted.add(id(candidate))

    def object_for(self, value: Any, identity: Any) -> Any:
        cls = type(value)
        if identity is None:
            if cls is tuple:
                return tuple(self.object_for(item, None) for item in value)
            return sys.intern(value) if cls is str and len(value) <= _MAX_GUESSED_LENGTH else value
        if identity == 0:
            return value
        if identity == _INTERNED:
            return sys.intern(value)
        key = (identity[0] if cls is tuple else identity, pack(value))
        if key not in self._objects:
            self._objects[key] = tuple(map(self.object_for, value, identity[1:])) if cls is tuple else value
        return self._objects[key]


def _keys(value: Any, identity: Any) -> Iterator[tuple[int, bytes]]:
    if type(identity) is tuple:
        yield identity[0], pack(value)
        for item, its in zip(value, identity[1:], strict=True):
            yield from _keys(item, its)
    elif identity > _INTERNED:
        yield identity, pack(value)


def _with_items(values: Iterable[Any]) -> Iterator[Any]:
    """Yield the inline values that have an identity of their own, and those within them."""
    for value in values:
        cls = type(value)
        if cls in _SHAREABLE and is_inline(value) and not (cls is str and is_interned(value)):
            yield value
        if cls is tuple and is_inline(value):
            yield from _with_items(value)


def _constants(own: Iterable[Any]) -> Iterator[Any]:
    """Yield the constants of the running code, outermost first, and then those of the script's functions."""
    codes: list[CodeType] = []
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if not str(frame.f_globals.get("__name__")).startswith("keepstep."):
            codes.insert(0, frame.f_code)
        frame = frame.f_back
    codes += [obj.__code__ for obj in own if type(obj) is FunctionType]
    for code in codes:
        yield from code.co_consts
        codes += [constant for constant in code.co_consts if type(constant) is CodeType]
