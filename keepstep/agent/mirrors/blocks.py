"""Reusable blocks of memory for a mirror's entries.

Entries are replaced at every step, and faulting in new pages is slower than receiving into them. An entry is
therefore stored in blocks of a few fixed sizes, which the next entry can reuse whatever its own size.
"""

from __future__ import annotations

import contextlib
import mmap
from collections import Counter, defaultdict
from collections.abc import Iterable

BLOCK_BYTES = 2 << 20  # a huge page


def block_sizes(size_bytes: int) -> Counter[int]:
    """Return how many blocks of each size hold `size_bytes`, wasting less than a page."""
    full, rest = divmod(-(-size_bytes // mmap.PAGESIZE) * mmap.PAGESIZE, BLOCK_BYTES)
    sizes = Counter(1 << bit for bit in range(rest.bit_length()) if rest >> bit & 1)
    sizes[BLOCK_BYTES] = full
    return +sizes


def total_bytes(sizes: Counter[int]) -> int:
    """Return the size of the counted blocks."""
    return sum(size * count for size, count in sizes.items())


def new_block(size_bytes: int) -> mmap.mmap:
    """Map a block. It returns to the system with its last reference. Raises OSError."""
    block = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with contextlib.suppress(OSError):
        block.madvise(mmap.MADV_DONTFORK)  # the agent starts workers
        block.madvise(mmap.MADV_DONTDUMP)
        block.madvise(mmap.MADV_HUGEPAGE)
    return block


class IdleBlocks:
    """Blocks that wait to be reused. Not thread-safe."""

    def __init__(self) -> None:
        self._by_size: defaultdict[int, list[mmap.mmap]] = defaultdict(list)

    def add(self, blocks: Iterable[mmap.mmap]) -> None:
        """Keep blocks for reuse."""
        for block in blocks:
            self._by_size[len(block)].append(block)

    def take(self, sizes: Counter[int]) -> tuple[list[mmap.mmap], Counter[int]]:
        """Remove as many of the counted blocks as there are. Return them, and the count of those missing."""
        taken: list[mmap.mmap] = []
        missing: Counter[int] = Counter()
        for size, count in sizes.items():
            idle = self._by_size[size]
            missing[size] = count - len(idle)
            taken += idle[-count:]
            del idle[-count:]
        return taken, +missing

    def trim(self, excess_bytes: int) -> list[mmap.mmap]:
        """Remove and return blocks of at least `excess_bytes` in total, or all of them."""
        removed = []
        for size, idle in sorted(self._by_size.items()):
            while idle and excess_bytes > 0:
                removed.append(idle.pop())
                excess_bytes -= size
        return removed
