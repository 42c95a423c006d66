"""A collection that stays sorted as single items change, so that no event has to sort the whole cluster."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable, Iterator
from typing import Any, Generic, TypeVar

Item = TypeVar("Item", bound=Hashable)
SortKey = tuple[Any, ...]


class Ordered(Generic[Item]):
    """Distinct items in the order of their keys. No two items may have the same key."""

    __slots__ = ("_items", "_keys", "_snapshot")

    def __init__(self) -> None:
        self._items: list[Item] = []
        self._keys: dict[Item, SortKey] = {}
        self._snapshot: list[Item] | None = None

    def __contains__(self, item: object) -> bool:
        return item in self._keys

    def __iter__(self) -> Iterator[Item]:
        return iter(self._items)

    def __len__(self) -> int:
        return len(self._items)

    def put(self, item: Item, key: SortKey) -> None:
        """Add an item, or move it if its key has changed."""
        if self._keys.get(item) != key:
            self.discard(item)
            self._items.insert(self._position(key), item)
            self._keys[item], self._snapshot = key, None

    def discard(self, item: Item) -> None:
        if item in self._keys:
            del self._items[self._position(self._keys[item])]
            del self._keys[item]
            self._snapshot = None

    def snapshot(self) -> list[Item]:
        """Return the items in a list that later changes leave alone. Callers share it and must not modify it."""
        if self._snapshot is None:
            self._snapshot = self._items.copy()
        return self._snapshot

    def _position(self, key: SortKey) -> int:
        return bisect_left(self._items, key, key=self._keys.__getitem__)
