"""`HistoryBlock`: consecutive entries of a history, which are encoded once and then only guarded.

A block holds the plain data that nothing else refers to. Any other object within its entries is a child of the block's
node, and is walked. So a restore shares objects as the captured process did.

In the encoding a number stands for itself, and `[index]` for a text or a child. A tuple is one of these:

    (name of the type, *items)          a dict, list or tuple
    (`RecordForm`, *head, *items)       an instance of another class
    (None, pickle)                      another immutable value
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

from keepstep.transparent.snapshot.declared_types import Treatment, treatment_of
from keepstep.transparent.snapshot.images.nodes import is_inline
from keepstep.transparent.snapshot.images.pages import is_interned, pack, unpack
from keepstep.transparent.snapshot.large_data.addresses import OBJECT_ADDRESSES
from keepstep.transparent.snapshot.large_data.pools import (
    Reducer,
    UnpoolableError,
    data_page,
    dumps,
    loads,
    page_data,
)
from keepstep.transparent.snapshot.large_data.writes import RecordGuard
from keepstep.transparent.snapshot.layout import BASES, layout_of, rebuild
from keepstep.transparent.snapshot.modules import type_name

_NUMBERS = frozenset({type(None), bool, int, float, complex})
_SIMPLE_KEYS = frozenset({str, int})
_MAX_DEPTH = 8
_MAX_VALUES = 1 << 18  # of one block, which bounds the pause in which it is encoded
_TEXT_BYTES_PER_VALUE = 32
_FEW_OBJECTS = 16


class OversizedBlockError(UnpoolableError):
    """The entries hold too much data for one block."""


class RecordForm(NamedTuple):
    """The names in the `InstanceLayout` of an instance."""

    name: str
    base: str
    slots: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The rest of the heap, as the encoding of a block needs it.

    Attributes:
        walked: The addresses of the objects that have nodes.
        sealed: The addresses of the objects in other blocks.
    """

    reducer: Reducer
    walked: Container[int]
    sealed: Container[int]


class HistoryBlock:
    """Entries and their encoding.

    Attributes:
        items: The entries. A mapping's keys and values alternate.
        parts: The mutable objects that the page holds.
        children: The objects that the page only refers to.
        dict_entries: The last result of `cpython.dict_entries` that is known to stand for `items`.
    """

    __slots__ = ("children", "dict_entries", "guard", "items", "page", "parts")

    def __init__(
        self, items: list[Any], parts: list[Any], children: list[Any], page: bytes, reducer: Reducer
    ) -> None:
        self.items = items
        self.parts = parts
        self.children = children
        self.page = page
        self.guard = RecordGuard(parts, reducer, is_deep=False) if parts else None
        self.dict_entries = b""


def encode_block(items: list[Any], shared: set[int], heap: Surroundings) -> HistoryBlock:
    """Return a block of `items`, in which the objects at the addresses `shared` are children.

    Raises:
        UnpoolableError: If too many of the entries are not plain data.
    """
    while True:
        encoder = _Encoder(shared, heap, max_foreign=_FEW_OBJECTS + len(items) // 8)
        encoded = encoder.encode_all(items, 0)
        if not encoder.repeated:
            break
        shared = shared | encoder.repeated
    # A text that may be in use elsewhere is a child, because nodes record which equal texts are one object.
    texts = [
        obj if id(obj) in encoder.single_texts and not (type(obj) is str and is_interned(obj)) else None
        for obj in encoder.listed
    ]
    children = [obj for obj, text in zip(encoder.listed, texts, strict=True) if text is None]
    page = data_page(zlib.compress(pack((texts, encoded)), 1)).page
    assert page is not None
    parts = [part for part in encoder.containers.values() if type(part) is not tuple]
    return HistoryBlock(items, parts, children, page, heap.reducer)


class _Encoder:
    """One attempt to encode a block. It is void if it finds `repeated` containers, which must become children."""

    def __init__(self, shared: set[int], heap: Surroundings, *, max_foreign: int) -> None:
        self.listed: list[Any] = []  # the texts and children
        self.single_texts: set[int] = set()
        self.containers: dict[int, Any] = {}
        self.repeated: set[int] = set()
        self._references: dict[int, list[int]] = {}
        self._shared = shared
        self._heap = heap
        self._foreign_left = max_foreign
        self._values_left = _MAX_VALUES

    def encode_all(self, values: Sequence[Any], depth: int) -> list[Any]:
        self._spend(len(values))
        walked = self._heap.walked
        # A restore translates an integer that is the `id()` of a captured object, but only in a node.
        # The walk may not have reached that object yet.
        return [
            value
            if type(value) in _NUMBERS
            and not (type(value) is int and (value in walked or value in OBJECT_ADDRESSES))
            else self._encode(value, depth)
            for value in values
        ]

    def _spend(self, values: int) -> None:
        self._values_left -= values
        if self._values_left < 0:
            raise OversizedBlockError

    def _encode(self, obj: Any, depth: int) -> Any:
        key = id(obj)
        if key in self._references:
            self.single_texts.discard(key)
            return self._references[key]
        cls = type(obj)
        if cls is str or cls is bytes:
            self._spend(len(obj) // _TEXT_BYTES_PER_VALUE)
            self.single_texts.add(key)
        elif key in self.containers:
            self.repeated.add(key)
            return None
        elif key not in self._shared:
            if key not in self._heap.sealed and depth < _MAX_DEPTH and (data := self._data(obj, depth + 1)):
                return data
            self._foreign_left -= 1
            if self._foreign_left < 0:
                raise UnpoolableError
        self._references[key] = [len(self.listed)]
        self.listed.append(obj)
        return self._references[key]

    def _data(self, obj: Any, depth: int) -> tuple[Any, ...] | None:
        """Return the encoding of a container or an immutable value, or None for any other object."""
        base = cls = type(obj)
        form: object = cls.__name__
        head = []
        if cls is dict:
            items = list(chain.from_iterable(obj.items()))
        elif cls is list or cls is tuple:
            items = list(obj)
        elif treatment_of(cls) is Treatment.VALUE:
            is_mutable = type_name(cls) in ("numpy.void", "numpy.record")
            return None if is_mutable else (None, dumps(obj))
        elif (layout := layout_of(cls)) is not None and self._is_record(obj, layout.base):
            base = layout.base
            form = (layout.name, base.__name__, layout.slot_names)
            head = layout.head(obj)
            items = layout.items(obj)
        else:
            return None
        # A block is decoded before its children have their attributes, on which their hashes may depend.
        keys = items[::2] if issubclass(base, dict) else ()
        if not (_SIMPLE_KEYS.issuperset(map(type, keys)) or all(map(is_inline, keys))):
            return None
        self.containers[id(obj)] = obj
        return form, *self.encode_all(head + items, depth)

    def _is_record(self, obj: Any, base: type) -> bool:
        if not (base is object or issubclass(base, dict | list | tuple)):
            return False
        try:
            return self._heap.reducer(obj) is not NotImplemented
        except UnpoolableError:
            return False


def read_page(
    page: bytes,
    children: Sequence[Any],
    make_container: Callable[[str | RecordForm, list[Any]], Any],
    make_value: Callable[[bytes], Any],
) -> list[Any]:
    """Return the items of a block. `make_container` gets the form and the decoded values that follow it."""
    texts, encoded = unpack(zlib.decompress(page_data(page)))
    remaining = iter(children)
    listed = [next(remaining) if text is None else text for text in texts]

    def decode_all(values: Sequence[Any]) -> list[Any]:
        return [
            listed[value[0]] if type(value) is list else decode(*value) if type(value) is tuple else value
            for value in values
        ]

    def decode(form: Any, *values: Any) -> Any:
        if form is None:
            return make_value(values[0])
        return make_container(form if type(form) is str else RecordForm(*form), decode_all(values))

    return decode_all(encoded)


def decode_block(page: bytes, children: list[Any], reducer: Reducer) -> HistoryBlock:
    """The inverse of `encode_block`."""
    parts: list[Any] = []

    def build(form: str | RecordForm, values: list[Any]) -> Any:
        if isinstance(form, RecordForm):
            head = 2 + len(form.slots)
            parts.append(rebuild(values[0] or BASES[form.base], values[:head], values[head:], None))
        elif form == "tuple":
            return tuple(values)
        else:
            parts.append(dict(zip(values[::2], values[1::2], strict=True)) if form == "dict" else values)
        return parts[-1]

    return HistoryBlock(read_page(page, children, build, loads), parts, children, page, reducer)
