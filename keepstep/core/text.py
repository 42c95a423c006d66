"""Format sizes, times, counts and rank lists for messages."""

from __future__ import annotations

import re
from collections.abc import Sequence

_UNITS = ("B", "kB", "MB", "GB", "TB", "PB")


def size(count: int) -> str:
    """Format a byte count, for example "1.2 GB"."""
    value, unit = float(count), 0
    while value >= 999.5 and unit < len(_UNITS) - 1:
        value, unit = value / 1000, unit + 1
    return f"{count} B" if unit == 0 else f"{value:.3g} {_UNITS[unit]}"


def span(seconds: float) -> str:
    """Format an elapsed time, such as "12 s", "3 min", "2 h 5 min" or "4 days"."""
    minutes = int(seconds // 60)
    if minutes < 1:
        return f"{max(0, int(seconds))} s"
    if minutes < 60:
        return f"{minutes} min"
    return f"{minutes // 60} h {minutes % 60} min" if minutes < 48 * 60 else f"{minutes // 1440} days"


def counted(count: int, noun: str) -> str:
    """Format a count with its noun: "1 spare", "2 spares"."""
    return f"{count} {noun}{'s' * (count != 1)}"


def numbers(ranks: Sequence[int], most: int = 8, rest: str = "more") -> str:
    """Format ascending ranks as ranges, for example "0-3, 7 and 12 more"."""
    runs: list[list[int]] = []
    for rank in ranks:
        if runs and rank == runs[-1][1] + 1:
            runs[-1][1] = rank
        else:
            runs.append([rank, rank])
    ranges = [str(first) if first == last else f"{first}-{last}" for first, last in runs[:most]]
    left = sum(last - first + 1 for first, last in runs[most:])
    return ", ".join(ranges) + (f" and {left} {rest}" if left else "")


def name_ranks(ranks: Sequence[int]) -> str:
    """Format ascending ranks with their noun: "rank 2", "ranks 0-3"."""
    return f"rank{'s' * (len(ranks) != 1)} {numbers(ranks)}"


def error_line(summary: str) -> str:
    """Return an exception's first line, and the next one if that ends with a colon.

    PyTorch adds several lines of the same advice to each CUDA error.
    """
    return re.sub(r":[ \t]*\n\s*", ": ", summary).partition("\n")[0]
