"""Format durations, fractions and lists of names for the network views."""

from __future__ import annotations

import re
from collections.abc import Iterable

MISSING = "-"
MAX_NAMES = 8


def duration(ns: float | None) -> str:
    """Format nanoseconds with three significant digits, such as "41.3 us"."""
    if ns is None:
        return MISSING
    sign = "-" if ns < 0 else ""
    for unit, size in (("ns", 1), ("us", 1e3), ("ms", 1e6)):
        if abs(ns) < 999.5 * size:
            return f"{sign}{abs(ns) / size:.3g} {unit}"
    return f"{sign}{abs(ns) / 1e9:,.2f} s"


def percent(fraction: float | None) -> str:
    """Format a fraction so that only 0 is "0%" and only 1 is "100%"."""
    if fraction is None:
        return MISSING
    return f"{fraction * 100 if fraction >= 1 else min(fraction * 100, 99.9):.3g}%"


def natural_key(name: str) -> tuple[list[tuple[int, str]], str]:
    """Return a key that sorts "node2" before "node10"."""
    parts = re.split(r"([0-9]+)", name)
    return [
        (len(part.lstrip("0")), part.lstrip("0")) if index % 2 else (0, part)
        for index, part in enumerate(parts)
    ], name


def name_list(names: Iterable[str], most: int = MAX_NAMES) -> str:
    """Join the first names in natural order, and count the others."""
    ordered = sorted(names, key=natural_key)
    more = f" and {len(ordered) - most:,} more" if len(ordered) > most else ""
    return ", ".join(ordered[:most]) + more


def shorten(name: str, width: int) -> str:
    """Cut the middle out of a long name. Hosts often differ only at one end."""
    if len(name) <= width:
        return name
    head = (width - 1) // 2
    return f"{name[:head]}~{name[head + 1 - width :]}"
