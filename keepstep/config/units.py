"""Quantities as people write them on a command line: 3h, 15min, 1h30min, 90%."""

from __future__ import annotations

import math
import re

from keepstep.errors import UsageError

_UNIT_S = {"ms": 0.001, "s": 1.0, "min": 60.0, "m": 60.0, "h": 3600.0, "d": 86_400.0, "w": 604_800.0}
_PART = re.compile(r"(\d+(?:\.\d+)?|\.\d+)\s*(ms|s|min|m|h|d|w)\s*")


def duration_s(text: str, option: str) -> float:
    """Seconds. Raises UsageError, naming the option, for anything but numbers with units."""
    stripped, end, total = text.strip(), 0, 0.0
    while part := _PART.match(stripped, end):
        total += float(part[1]) * _UNIT_S[part[2]]
        end = part.end()
    if stripped == "0":
        return 0.0
    if not stripped or end != len(stripped) or not math.isfinite(total):
        raise UsageError(
            f"{option}: {text!r} is no duration; write for instance 30s, 15min, 3h, 1h30min or 2d"
        )
    return total


def share(text: str, option: str, most: float = 1.0) -> float:
    """A share, from "90%" or "0.9", of at most `most`. Raises UsageError, naming the option."""
    stripped = text.strip()
    try:
        value = float(stripped.removesuffix("%")) / (100 if stripped.endswith("%") else 1)
    except ValueError:
        value = math.nan
    if not 0 <= value <= most:
        raise UsageError(f"{option}: {text!r} is no share up to {most:.0%}; write for instance 90% or 0.9")
    return value
