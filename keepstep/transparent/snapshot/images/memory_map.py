"""`MemoryMap`: where the objects that share memory had it in the captured process."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple


class OwnedBlock(NamedTuple):
    """Memory that is restored with the node `key`. `number` counts its blocks, or is a position in a pool."""

    start: int
    end: int
    key: int
    number: int


class MappedView(NamedTuple):
    """An object whose memory belongs to another.

    Attributes:
        address: That of its first item, which is not `start` if a stride is negative.
        strides: In bytes. Empty for a storage or a ctypes object.
        key: That of its node or, within a pool, its position in `ItemPool.attached_buffers`.
        is_from_setup: Whether the first capture has seen this very object.
    """

    start: int
    end: int
    address: int
    strides: tuple[int, ...]
    key: int
    is_from_setup: bool = False


class PoolPage(NamedTuple):
    """A data page that lists the views or the blocks of a pool. All are between the two addresses."""

    start: int
    end: int
    digest: bytes


class MemoryMap(NamedTuple):
    """The views of a snapshot and their owners.

    Attributes:
        pooled_views: The views among a pool's items, by its key.
        pooled_blocks: Likewise, the items that those view.
        copies: The keys of storages that view constant memory, and must not be restored in place.
    """

    blocks: list[OwnedBlock]
    views: list[MappedView]
    pooled_blocks: dict[int, PoolPage]
    pooled_views: dict[int, PoolPage]
    copies: list[int]

    @classmethod
    def from_stored(cls, stored: Any) -> MemoryMap:
        plain = cls(*stored)
        return plain._converted(OwnedBlock._make, MappedView._make, PoolPage._make)

    def stored(self) -> tuple[Any, ...]:
        """Return the map as plain values."""
        return tuple(self._converted(tuple, tuple, tuple))

    def _converted(self, make_block: Any, make_view: Any, make_page: Any) -> MemoryMap:
        return MemoryMap(
            list(map(make_block, self.blocks)),
            list(map(make_view, self.views)),
            {key: make_page(page) for key, page in self.pooled_blocks.items()},
            {key: make_page(page) for key, page in self.pooled_views.items()},
            self.copies,
        )

    def translated(self, owners: Mapping[int, int], viewers: Mapping[int, int]) -> MemoryMap:
        """Return the map with other keys, and without the nodes that get none."""
        return MemoryMap(
            [block._replace(key=owners[block.key]) for block in self.blocks if block.key in owners],
            [view._replace(key=viewers[view.key]) for view in self.views if view.key in viewers],
            {viewers[key]: page for key, page in self.pooled_blocks.items() if key in viewers},
            {viewers[key]: page for key, page in self.pooled_views.items() if key in viewers},
            [viewers[key] for key in self.copies if key in viewers],
        )


class BlockIndex:
    """Finds the outermost block that contains a view."""

    def __init__(self, blocks: Iterable[OwnedBlock]) -> None:
        self._blocks: list[OwnedBlock] = []
        for block in sorted(blocks, key=lambda block: (block.start, -block.end)):
            if not self._blocks or block.end > self._blocks[-1].end:
                self._blocks.append(block)
        self._starts = [block.start for block in self._blocks]

    def find(self, view: MappedView) -> OwnedBlock | None:
        count = bisect_right(self._starts, view.start)
        return self._blocks[count - 1] if count and view.end <= self._blocks[count - 1].end else None


def overlapping(views: Iterable[MappedView]) -> list[list[MappedView]]:
    """Divide views into groups that have no memory in common, each in the order of their addresses."""
    groups: list[list[MappedView]] = []
    end = 0
    for view in sorted(views):
        if view.start >= end:
            groups.append([])
        groups[-1].append(view)
        end = max(end, view.end)
    return groups
