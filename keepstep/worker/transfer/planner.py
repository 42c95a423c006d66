"""Assign byte ranges (stripes) to sources, and reassign them when a source fails.

This module uses no tensors or sockets. A piece is just an index and a size.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class Stripe:
    """A range of `length` bytes at `offset` in `piece`, assigned to `source`. Both are indices."""

    source: int
    piece: int
    offset: int
    length: int


def plan_stripes(sizes_bytes: Sequence[int], sources: Sequence[int], chunk_bytes: int) -> list[Stripe]:
    """Split all pieces into stripes of at most `chunk_bytes`, covering every byte exactly once.

    Each source gets one contiguous run of stripes, of about equal size.

    Raises ValueError if there are bytes but no source, a source is repeated, or a size is out of range.
    """
    _check_sources(sources)
    if chunk_bytes <= 0 or any(size < 0 for size in sizes_bytes):
        raise ValueError(f"sizes must not be negative and chunk_bytes must be positive: {chunk_bytes=}")
    total = sum(sizes_bytes)
    if total and not sources:
        raise ValueError(f"{total} bytes to copy and no source")
    stripes: list[Stripe] = []
    before = 0
    for piece, size in enumerate(sizes_bytes):
        for offset in range(0, size, chunk_bytes):
            length = min(chunk_bytes, size - offset)
            share = (2 * before + length) * len(sources) // (2 * total)  # by the stripe's midpoint
            stripes.append(Stripe(sources[share], piece, offset, length))
            before += length
    return stripes


def replan(remaining: Iterable[Stripe], sources: Sequence[int]) -> list[Stripe]:
    """Reassign the stripes of failed sources, largest first, to the least loaded of `sources`.

    Stripes of live sources are unchanged. Raises ValueError if stripes remain but no source does.
    """
    _check_sources(sources)
    stripes = list(remaining)
    if stripes and not sources:
        raise ValueError(f"{len(stripes)} stripes remain and no source")
    load = dict.fromkeys(sources, 0)
    for stripe in stripes:
        if stripe.source in load:
            load[stripe.source] += stripe.length
    orphans = [index for index, stripe in enumerate(stripes) if stripe.source not in load]
    for index in sorted(orphans, key=lambda index: -stripes[index].length):
        least_loaded = min(load, key=lambda source: load[source])  # ties: the first in `sources`
        load[least_loaded] += stripes[index].length
        stripes[index] = replace(stripes[index], source=least_loaded)
    return stripes


def _check_sources(sources: Sequence[int]) -> None:
    if len(set(sources)) != len(sources):
        raise ValueError(f"a source is listed twice: {list(sources)}")
