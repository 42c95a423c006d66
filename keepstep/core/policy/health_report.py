"""Validate health reports from users and their scripts, which arrive as files on a node or as API requests.

A rejected report is a missed fault, so every spelling with a clear meaning is accepted.
"""

from __future__ import annotations

import contextlib
import difflib
import math
import re
from collections.abc import Mapping
from typing import Any

from keepstep.core.events import (
    SEVERITIES,
    SIGNAL_FLOAT_FIELDS,
    SIGNAL_INT_FIELDS,
    SIGNAL_TEXT_FIELDS,
    SignalSeen,
)
from keepstep.escaping import for_terminal, has_controls

MAX_NAME = 64
MAX_DETAIL = 500
MAX_GPU = 4095
_FIELDS = ("node", "gpu", "kind", "severity", "detail", "value", "limit", "code", "device")
_OTHER_NAMES = {"gpu_id": "gpu", "gpu_index": "gpu", "level": "severity", "message": "detail"}
# "error" only alerts: checks also use the word when they could not run.
_OTHER_SEVERITIES = {
    **dict.fromkeys(("ok", "notice", "information", "informational", "debug"), "info"),
    **dict.fromkeys(("warning", "error", "err"), "warn"),
    **dict.fromkeys(("crit", "fatal"), "critical"),
}
_NOT_MEASURED = ("nan", "n/a", "[n/a]")  # nvidia-smi prints the last two
_COLOR = re.compile(r"\x1b\[[0-9;]*m")


def parse_report(body: Any, *, node: str) -> SignalSeen:
    """Parse a JSON report about `node`, mapping GPU n to slot n. Raises ValueError with a one-line message."""
    if not isinstance(body, Mapping):
        raise ValueError("expected a JSON object")
    fields = _fields(body)
    if not _is_same_host(str(fields.get("node", node)), node):
        raise ValueError(f"the report is for node {_shown(fields['node'])}, but this node is {node}")
    if "kind" not in fields:
        raise ValueError('kind is missing: name the check, as in "kind": "nhc"')
    gpu = fields.get("gpu")
    gpu = _integer(gpu.lower().removeprefix("gpu") if isinstance(gpu, str) else gpu, "gpu", 0, MAX_GPU)
    device = _name(fields["device"], "device") if "device" in fields else ""
    return SignalSeen(
        node=node,
        source="report",
        kind=_name(fields["kind"], "kind"),
        severity=parse_severity(fields.get("severity", "warn")),
        slot=gpu,
        device=device or ("" if gpu is None else f"gpu{gpu}"),
        value=_number(fields.get("value"), "value"),
        limit=_number(fields.get("limit"), "limit"),
        code=_integer(fields.get("code"), "code", -(1 << 31), 1 << 31),
        detail=_detail(fields.get("detail", "")),
    )


def signal_to_request(signal: SignalSeen) -> dict[str, Any]:
    """Return the JSON body for posting a signal to the controller."""
    fields = {
        name: getattr(signal, name)
        for name in (*SIGNAL_TEXT_FIELDS, *SIGNAL_INT_FIELDS, *SIGNAL_FLOAT_FIELDS)
    }
    return {name: value for name, value in fields.items() if value not in (None, "")}


def _fields(body: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the known fields that have a value. Other keys, such as a timestamp, are ignored."""
    fields: dict[str, Any] = {}
    for key, value in body.items():
        name, value = str(key).strip().lower(), value.strip() if isinstance(value, str) else value
        if value in (None, ""):
            continue
        if name in fields and fields[name] != value:
            raise ValueError(f"{_shown(name)} is given twice, with different values")
        fields[name] = value
    for other, name in _OTHER_NAMES.items():
        if other in fields:
            fields.setdefault(name, fields.pop(other))
    # Ignoring one of these would turn a GPU's fault into the whole node's, or a critical one into a warning.
    absent = [name for name in ("node", "gpu", "severity") if name not in fields]
    for key in sorted(fields.keys() - set(_FIELDS)):
        meant = difflib.get_close_matches(key[:MAX_NAME], absent, cutoff=0.8)
        if "gpu" in absent and ("gpu" in key or key in ("slot", "rank")):
            meant = ["gpu"]
        if meant:
            raise ValueError(f"unknown field {_shown(key)}: did you mean {meant[0]}?")
    return fields


def _is_same_host(one: str, other: str) -> bool:
    """Return whether two names are equal, apart from case and a domain that only one of them has."""
    short, long = sorted((one.lower(), other.lower()), key=len)
    return long == short or long.startswith(f"{short}.")


def parse_severity(value: Any) -> str:
    """Return the severity that a word such as "CRITICAL" or "warning" means. Raises ValueError."""
    word = str(value).lower()
    if (severity := _OTHER_SEVERITIES.get(word, word)) not in SEVERITIES:
        raise ValueError(f"severity must be {', '.join(SEVERITIES)}, not {_shown(value)}")
    return severity


def _name(value: Any, name: str) -> str:
    if not isinstance(value, str) or len(value) > MAX_NAME or has_controls(value):
        raise ValueError(f"{name} must be a line of 1 to {MAX_NAME} characters, not {_shown(value)}")
    return value


def _detail(value: Any) -> str:
    """Return a check's output, which may be colored and have several lines, as one line of limited length."""
    text = " ".join(map(str, value)) if isinstance(value, list) else str(value)
    if has_controls(text):
        text = for_terminal(" ".join(_COLOR.sub("", text).split()))
    return truncate_detail(text)


def truncate_detail(text: str) -> str:
    """Shorten a signal's detail to `MAX_DETAIL` characters."""
    return text if len(text) <= MAX_DETAIL else text[: MAX_DETAIL - 3] + "..."


def _integer(value: Any, name: str, minimum: int, limit: int) -> int | None:
    if value is None:
        return None
    number = _float(value)
    if not (number.is_integer() and minimum <= number <= limit):
        raise ValueError(f"{name} must be a whole number between {minimum} and {limit}, not {_shown(value)}")
    return int(number)


def _number(value: Any, name: str) -> float | None:
    if value is None or str(value).lower() in _NOT_MEASURED:
        return None
    if not math.isfinite(number := _float(value)):
        raise ValueError(f"{name} must be a number, not {_shown(value)}")
    return number


def _float(value: Any) -> float:
    """Return a number, which a shell script may have quoted, or NaN."""
    if type(value) in (int, float, str):
        with contextlib.suppress(OverflowError, ValueError):
            return float(value)
    return math.nan


def _shown(value: Any) -> str:
    return repr(str(value)[:MAX_NAME])
