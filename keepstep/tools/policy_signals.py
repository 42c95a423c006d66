"""Read the recorded health signals that `keepstep policy test` replays."""

from __future__ import annotations

import json
import math
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from keepstep.core.events import (
    SIGNAL_BOOL_FIELDS,
    SIGNAL_FLOAT_FIELDS,
    SIGNAL_INT_FIELDS,
    SIGNAL_TEXT_FIELDS,
    SignalSeen,
)
from keepstep.core.policy.health_report import parse_severity
from keepstep.errors import UsageError
from keepstep.inputs import quantities
from keepstep.inputs.documents import parse_json
from keepstep.inputs.files import read_lines
from keepstep.inputs.limits import MAX_EVENTS_BYTES
from keepstep.inputs.messages import closest, quoted, warn

MAX_LINES = 1_000_000
MAX_SLOTS_PER_NODE = 1024
MAX_UNKNOWN_FIELDS = 100
REQUIRED = ("at_s", "node", "source", "kind")
FIELDS = ("at_s", "rank", *SIGNAL_TEXT_FIELDS, *SIGNAL_INT_FIELDS, *SIGNAL_FLOAT_FIELDS, *SIGNAL_BOOL_FIELDS)


class Recording:
    """A file of signals. Iterating yields (time, signal, rank). Raises UsageError for the first invalid line."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lines: list[tuple[int, str]] = []
        self._unknown: set[str] = set()
        for number, line in read_lines(path, limit_bytes=MAX_EVENTS_BYTES):
            if number > MAX_LINES:
                raise UsageError(f"{path} has more than the limit of {MAX_LINES:,} lines")
            if line.strip():
                self._lines.append((number, line))
        if not self._lines:
            warn(f"{path} contains no signals")

    def __len__(self) -> int:
        return len(self._lines)

    def __iter__(self) -> Iterator[tuple[float, SignalSeen, int | None]]:
        last_s = -math.inf
        slots: defaultdict[str, set[int]] = defaultdict(set)
        for number, line in self._lines:
            where = f"{self._path}:{number}"
            if line.strip() in ("[", "{"):
                raise UsageError(f"{where}: write one whole JSON object per line, as `jq -c` does")
            try:
                fields = self._fields(parse_json(line, where), where)
            except ValueError as error:
                raise UsageError(f"{where}: not a recorded signal: {error}") from None
            at_s, rank = fields.pop("at_s"), fields.pop("rank", None)
            if at_s < last_s:
                raise UsageError(f"{where}: at_s goes back in time, from {last_s} to {at_s}: sort the lines")
            last_s = at_s
            if "slot" in fields:
                slots[fields["node"]].add(fields["slot"])
                if len(slots[fields["node"]]) > MAX_SLOTS_PER_NODE:
                    raise UsageError(
                        f"{where}: the node has more than the limit of {MAX_SLOTS_PER_NODE:,} slots"
                    )
            yield at_s, SignalSeen(**{"severity": "warn", **fields}), rank

    def _fields(self, body: Any, where: str) -> dict[str, Any]:
        if not isinstance(body, dict):
            raise ValueError("expected one JSON object per line")
        fields: dict[str, Any] = {}
        for key, value in body.items():
            name = key.strip().lower()
            if name not in FIELDS:
                self._ignore(key, body, where)
            elif name in fields:
                raise ValueError(f"{name} is given twice")
            elif name in REQUIRED:
                if value is not None:
                    fields[name] = _value(name, value)
            elif value not in (None, "") and value == value:  # pandas writes null or NaN for no value
                fields[name] = _value(name, value)
        if missing := [name for name in REQUIRED if name not in fields]:
            raise ValueError(f"{', '.join(missing)} {'is' if len(missing) == 1 else 'are'} missing")
        return fields

    def _ignore(self, key: str, body: dict[str, Any], where: str) -> None:
        """Name an unknown field once. Ignoring a misspelt one would change the decisions, so it is an error."""
        if key in self._unknown:
            return
        absent = [name for name in FIELDS if name not in body]
        if meant := "slot" if key == "gpu" and "slot" in absent else closest(key, absent, cutoff=0.75):
            raise ValueError(f"unknown field {quoted(key)}: did you mean {meant}?")
        if len(self._unknown) == MAX_UNKNOWN_FIELDS:
            raise ValueError(f"the file has more than the limit of {MAX_UNKNOWN_FIELDS} unknown fields")
        self._unknown.add(key)
        warn(f"{where}: ignoring the unknown field {quoted(key)}")


def _value(name: str, value: Any) -> Any:
    """Convert one field. Numbers may be quoted. Raises ValueError."""
    if name in SIGNAL_TEXT_FIELDS:
        if not isinstance(value, str):
            raise ValueError(f"{name} must be text in quotes, not {_shown(value)}")
        return parse_severity(value.strip()) if name == "severity" else value
    if name in SIGNAL_BOOL_FIELDS:
        if not isinstance(value, bool):
            raise ValueError(f"{name} must be true or false, not {_shown(value)}")
        return value
    if type(value) not in (int, float, str):
        raise ValueError(f"{name} must be a number, not {_shown(value)}")
    if name in (*SIGNAL_INT_FIELDS, "rank"):
        if type(value) is int and value >= 0:
            return value
        return quantities.count(str(value), name, most=sys.maxsize)
    if isinstance(value, str):
        timed = name.endswith("_s")
        return (
            quantities.duration_s(value, name, bare_unit_s=1.0) if timed else quantities.number(value, name)
        )
    if name == "at_s" and not math.isfinite(value):
        raise ValueError(f"at_s must be a finite number of seconds, not {_shown(value)}")
    return float(value) if name == "at_s" else value


def _shown(value: Any) -> str:
    return quoted(value) if isinstance(value, str) else json.dumps(value)[:40]
