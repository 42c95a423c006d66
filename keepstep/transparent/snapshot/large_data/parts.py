"""`PoolParts`: where each mutable object is within a pool, in terms that are equal across processes.

A pool's pickle has values and no identities. These positions let a snapshot say which of its objects are one.
"""

from __future__ import annotations

import enum
import functools
import operator
from collections.abc import Callable, Iterator, Mapping
from itertools import chain, compress, count, repeat
from types import FunctionType
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.declared_types import Treatment, treatment_of
from keepstep.transparent.snapshot.images.image import CHUNK_POSITIONS
from keepstep.transparent.snapshot.layout import layout_of
from keepstep.transparent.snapshot.modules import per_class, type_name

_ATOMS = frozenset({type(None), bool, int, float, complex, str, bytes, type(cpython.EMPTY)})
_PICKLED_BY_NAME = (type, enum.Enum, FunctionType)


@per_class
def _is_part(cls: type) -> bool:
    """Return whether unpickling copies an instance, and a script could tell the copy from the original."""
    if type_name(cls) in ("numpy.void", "numpy.record"):  # the only mutable ones among NumPy's scalars
        return True
    return not (cls in _ATOMS or issubclass(cls, _PICKLED_BY_NAME) or treatment_of(cls) is Treatment.VALUE)


def _contents(cls: type, objects: list[Any]) -> list[Any]:
    """Return what objects of one class hold. The members of a set have no order that two processes share."""
    if cls is list or cls is tuple:
        return functools.reduce(operator.iadd, objects, [])
    if cls is dict:
        return [*chain.from_iterable(objects), *chain.from_iterable(map(dict.values, objects))]
    layout = layout_of(cls)
    if layout is None or layout.is_set or treatment_of(cls) is Treatment.PICKLED_DATA:
        return []
    return [part for obj in objects for part in layout.head(obj) + layout.items(obj)]


def _inner_parts(items: list[Any], known_count: int | None = None) -> list[Any]:
    """Return the parts within `items`, once for each occurrence. They have been pickled, so they have no cycle.

    Args:
        known_count: Their number. It saves a search of the innermost level, which has most of the data.
    """
    found: list[Any] = []
    level = items
    while level:
        # The innermost level often has millions of tokens, and counting them is faster than classifying them.
        if (first := type(level[0])) in _ATOMS and operator.countOf(map(type, level), first) == len(level):
            break
        by_class = {
            cls: list(compress(level, map(operator.is_, map(type, level), repeat(cls))))
            for cls in filter(_is_part, dict.fromkeys(map(type, level)))
        }
        if level is not items:
            found += chain.from_iterable(objects for cls, objects in by_class.items() if cls is not tuple)
        if len(found) == known_count:
            break
        level = []
        for cls, objects in by_class.items():
            level += _contents(cls, objects)
    return found


def _substitute_within(holder: Any, substitutes: Mapping[int, Any]) -> None:
    """Replace what `holder` refers to, directly or through plain tuples."""
    layout = layout_of(type(holder))
    if layout is None or layout.is_set:
        return
    head = layout.head(holder)
    items = layout.items(holder)
    for part in head + items:
        if type(part) is tuple:
            _substitute_within(part, substitutes)
    if substitutes.keys().isdisjoint(map(id, head + items)):
        return
    items = [substitutes.get(id(item), item) for item in items]
    layout.fill(holder, [substitutes.get(id(part), part) for part in head], items)
    if layout.base is tuple:
        for position, item in enumerate(items):
            cpython.write_tuple_item(holder, position, item)


class PoolParts:
    """The items of a pool and the mutable objects within them, as they were pickled. It keeps them alive.

    Attributes:
        index: A position of each object, by its address. For an item, that is its last place among the items.
        repeats: All positions of the objects that have several.
        exchanged: The addresses that have left or entered `index` since this set was last cleared.
    """

    def __init__(self, items: list[Any], chunk_items: int) -> None:
        self.index: dict[int, int] = {}
        self.repeats: dict[int, list[int]] = {}
        self.exchanged: set[int] = set()
        self._items = items
        self._chunk_items = chunk_items
        starts = range(0, len(items), chunk_items)
        self._inner = [_inner_parts(items[start : start + chunk_items]) for start in starts]
        self._build_index()

    def at(self, position: int) -> Any:
        """Return the object at a position."""
        number, offset = divmod(position, CHUNK_POSITIONS)
        return self._inner[number - 1][offset] if number else self._items[offset]

    def chunk_of(self, position: int) -> int:
        """Return the number of the chunk that has a position."""
        number, offset = divmod(position, CHUNK_POSITIONS)
        return number - 1 if number else offset // self._chunk_items

    def positions_of(self, address: int) -> list[int]:
        """Return the positions of an object in `index`, unless it is an item that no script could tell from a copy."""
        position = self.index[address]
        return self.repeats.get(address) or ([position] if _is_part(type(self.at(position))) else [])

    def instances(self, is_wanted: Callable[[type], bool]) -> Iterator[tuple[int, Any]]:
        """Yield the position and the object of each occurrence whose class is wanted."""
        for number, objects in enumerate([self._items, *self._inner]):
            if classes := set(filter(is_wanted, set(map(type, objects)))):
                numbered = enumerate(objects, number * CHUNK_POSITIONS)
                yield from compress(numbered, map(classes.__contains__, map(type, objects)))

    def follow_equal_replacements(self, chunk: int) -> bool:
        """Update a chunk whose pickle is unchanged. Returns False if its objects are now shared in another way."""
        old_parts = self._inner[chunk]
        new_parts = _inner_parts(self._items_of(chunk), len(old_parts))
        if cpython.same_items(new_parts, old_parts):
            return True
        moves = [(id(old), id(new)) for old, new in zip(old_parts, new_parts, strict=True) if old is not new]
        if len({new for _, new in moves}) < len(moves):
            return False
        if any(old in self.repeats or new in self.index for old, new in moves):
            return False
        for old, new in moves:
            self.index[new] = self.index.pop(old)
        self.exchanged.update(*moves)
        self._inner[chunk] = new_parts
        return True

    def substitute(self, objects: Mapping[int, Any]) -> bool:
        """Put objects in the place of those at the given positions, wherever these occur. Returns whether any differed."""
        replaced = {
            position: old for position, new in objects.items() if (old := self.at(position)) is not new
        }
        if not replaced:
            return False
        substitutes = {id(old): objects[position] for position, old in replaced.items()}
        positions = chain.from_iterable(map(self.positions_of, substitutes))
        for chunk in set(map(self.chunk_of, positions)):
            items = self._items_of(chunk)
            for holder in items + self._inner[chunk]:
                if id(holder) not in substitutes and _is_part(type(holder)):
                    _substitute_within(holder, substitutes)
            start = chunk * self._chunk_items
            self._items[start : start + len(items)] = [substitutes.get(id(item), item) for item in items]
            self._inner[chunk] = [substitutes.get(id(part), part) for part in self._inner[chunk]]
        self.exchanged.update(substitutes, map(id, substitutes.values()))
        self._build_index()
        return True

    def _items_of(self, chunk: int) -> list[Any]:
        return self._items[chunk * self._chunk_items : (chunk + 1) * self._chunk_items]

    def _occurrences(self) -> Iterator[tuple[int, int]]:
        """Iterate over the address and the position of each occurrence, with the items last."""
        numbered = [*enumerate(self._inner, 1), (0, self._items)]
        return chain.from_iterable(
            zip(map(id, objects), count(number * CHUNK_POSITIONS)) for number, objects in numbered
        )

    def _build_index(self) -> None:
        index = self.index = dict(self._occurrences())
        self.repeats = {}
        if len(index) == len(self._items) + sum(map(len, self._inner)):
            return
        for address, position in self._occurrences():
            if position != index[address] and _is_part(type(self.at(position))):
                self.repeats.setdefault(address, [index[address]]).append(position)
