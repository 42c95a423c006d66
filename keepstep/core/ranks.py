"""Searches in an assignment of workers to ranks, for the controller and the workers."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import compress, count
from operator import ne

# Only one or two of tens of thousands of ranks change, so compare whole chunks before single ranks.
CHUNK_RANKS = 256


def ranks_of(workers: Collection[int], ranks: Sequence[int]) -> list[int]:
    """Return the ranks that `workers` run, in order. `ranks` lists the worker of each rank."""
    wanted, found = frozenset(workers), list[int]()
    for start in range(0, len(ranks) if wanted else 0, CHUNK_RANKS):
        some = ranks[start : start + CHUNK_RANKS]
        if not wanted.isdisjoint(some):
            found += compress(count(start), map(wanted.__contains__, some))
    return found


def changed_ranks(before: Sequence[int | None], after: Sequence[int]) -> list[int]:
    """Return the ranks whose worker differs between two assignments of the same size."""
    found = list[int]()
    for start in range(0, len(after), CHUNK_RANKS):
        old, new = before[start : start + CHUNK_RANKS], after[start : start + CHUNK_RANKS]
        if old != new:
            found += compress(count(start), map(ne, old, new))
    return found
