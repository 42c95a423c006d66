"""The slots on which no worker may start."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, MutableSet
from typing import TypeVar

from keepstep.core.state.ordered import Ordered

Place = tuple[str, int]  # node, slot
_T = TypeVar("_T")


class Quarantine(MutableSet[Place]):
    """A set of slots that iterates in sorted order and calls `changed` with the node of each slot that is added
    or removed.
    """

    def __init__(self, changed: Callable[[str], None]) -> None:
        self._places: Ordered[Place] = Ordered()
        self._changed = changed

    def __repr__(self) -> str:
        return f"Quarantine({list(self)})"

    def __contains__(self, place: object) -> bool:
        return place in self._places

    def __iter__(self) -> Iterator[Place]:
        return iter(self._places)

    def __len__(self) -> int:
        return len(self._places)

    @classmethod
    def _from_iterable(cls, places: Iterable[_T]) -> set[_T]:
        """Make the results of `&`, `|` and `-` plain sets."""
        return set(places)

    def add(self, value: Place) -> None:
        self._places.put(value, value)
        self._changed(value[0])

    def discard(self, value: Place) -> None:
        self._places.discard(value)
        self._changed(value[0])

    def update(self, places: Iterable[Place]) -> None:
        for place in places:
            self.add(place)

    def difference_update(self, places: Iterable[Place]) -> None:
        for place in places:
            self.discard(place)
