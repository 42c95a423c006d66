"""Read the recorded health signals that `keepstep policy test` replays."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from keepstep.core.events import (
    SEVERITIES,
    SIGNAL_BOOL_FIELDS,
    SIGNAL_FLOAT_FIELDS,
    SIGNAL_INT_FIELDS,
    SIGNAL_TEXT_FIELDS,
    SignalSeen,
)
from keepstep.errors import UsageError, in_short


def read_signals(path: Path) -> list[tuple[float, SignalSeen, int | None]]:
    """Read (time, signal, rank) from each line. Raises UsageError for the first invalid line."""
    found: list[tuple[float, SignalSeen, int | None]] = []
    try:
        lines = path.read_text(encoding="utf-8").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"cannot read {path}: {in_short(error)}") from None
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            found.append(_signal(json.loads(line)))
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            why = f"{error} is missing" if isinstance(error, KeyError) else str(error)
            raise UsageError(f"{path}:{number}: not a recorded signal: {why}") from None
        if len(found) > 1 and found[-1][0] < found[-2][0]:
            raise UsageError(f"{path}:{number}: at_s goes back in time")
    return found


def _signal(value: Any) -> tuple[float, SignalSeen, int | None]:
    """Parse one line, which has `at_s`, the signal's fields and optionally `rank`."""
    if not isinstance(value, dict):
        raise ValueError("expected a JSON object")
    body = dict(value)
    at_s, rank = body.pop("at_s"), body.pop("rank", None)
    for name, one in (*body.items(), ("at_s", at_s), ("rank", rank)):
        if name in SIGNAL_TEXT_FIELDS:
            fine = isinstance(one, str)
        elif name in SIGNAL_INT_FIELDS or name == "rank":
            fine = one is None or (type(one) is int and one >= 0)
        elif name in (*SIGNAL_FLOAT_FIELDS, "at_s"):
            fine = type(one) in (int, float) or (one is None and name in ("value", "limit"))
        elif name in SIGNAL_BOOL_FIELDS:
            fine = isinstance(one, bool)
        else:
            raise ValueError(f"unknown field {name!r}")
        if not fine:
            raise ValueError(f"{name} cannot be {one!r}")
    signal = SignalSeen(**{"severity": "warn", **body})
    if signal.severity not in SEVERITIES:
        raise ValueError(f"severity must be one of {', '.join(SEVERITIES)}, not {signal.severity!r}")
    return float(at_s), signal, rank
