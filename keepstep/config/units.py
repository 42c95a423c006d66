"""Parse command-line quantities such as 3h, 15min, 1h30min and 90%."""

from __future__ import annotations

import math
import re

from keepstep.errors import UsageError

_UNIT_S = {"ms": 0.001, "s": 1.0, "min": 60.0, "m": 60.0, "h": 3600.0, "d": 86_400.0, "w": 604_800.0}
_PART = re.compile(r"(\d+(?:\.\d+)?|\.\d+)\s*(ms|s|min|m|h|d|w)\s*")


def duration_s(text: str, option: str) -> float:
    """Parse a duration with units into seconds. Raises UsageError, which names `option`."""
    stripped, end, total = text.strip(), 0, 0.0
    while part := _PART.match(stripped, end):
        total += float(part[1]) * _UNIT_S[part[2]]
        end = part.end()
    if stripped == "0":
        return 0.0
    if not stripped or end != len(stripped) or not math.isfinite(total):
        raise UsageError(f"{option}: {text!r} is not a duration; examples are 30s, 15min, 3h, 1h30min and 2d")
    return total


def share(text: str, option: str, most: float = 1.0) -> float:
    """Parse a share such as "90%" or "0.9", up to `most`. Raises UsageError, which names `option`."""
    stripped = text.strip()
    try:
        value = float(stripped.removesuffix("%")) / (100 if stripped.endswith("%") else 1)
    except ValueError:
        value = math.nan
    if not 0 <= value <= most:
        raise UsageError(
            f"{option}: {text!r} is not a share between 0 and {most:.0%}; examples are 90% and 0.9"
        )
    return value
