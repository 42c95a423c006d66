"""Validate health reports from users and their scripts, which arrive as files on a node or as API requests."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from keepstep.core.events import (
    SEVERITIES,
    SIGNAL_FLOAT_FIELDS,
    SIGNAL_INT_FIELDS,
    SIGNAL_TEXT_FIELDS,
    SignalSeen,
)

MAX_NAME = 64
MAX_DETAIL = 500
MAX_GPU = 4095
_FIELDS = ("node", "gpu", "kind", "severity", "detail", "value", "limit", "code", "device")


def parse_report(body: Any, *, node: str) -> SignalSeen:
    """Parse a JSON report about `node`, mapping GPU n to slot n. Raises ValueError with a one-line message."""
    if not isinstance(body, Mapping):
        raise ValueError("expected a JSON object")
    unknown = sorted(str(name) for name in body.keys() - set(_FIELDS))
    if unknown:
        raise ValueError(f"unknown field {unknown[0][:MAX_NAME]!r}")
    named = body.get("node", node)
    if named != node:
        raise ValueError(f"the report is for node {str(named)[:MAX_NAME]!r}, but this node is {node}")
    kind = _line(body.get("kind"), "kind", MAX_NAME)
    severity = body.get("severity", "warn")
    if severity not in SEVERITIES:
        raise ValueError(f"severity must be {', '.join(SEVERITIES)}, not {str(severity)[:MAX_NAME]!r}")
    gpu = _integer(body.get("gpu"), "gpu", 0, MAX_GPU)
    device = "" if body.get("device") is None else _line(body["device"], "device", MAX_NAME)
    detail = "" if body.get("detail") in (None, "") else _line(body["detail"], "detail", MAX_DETAIL)
    return SignalSeen(
        node=node,
        source="report",
        kind=kind,
        severity=severity,
        slot=gpu,
        device=device or ("" if gpu is None else f"gpu{gpu}"),
        value=_number(body.get("value"), "value"),
        limit=_number(body.get("limit"), "limit"),
        code=_integer(body.get("code"), "code", -(1 << 31), 1 << 31),
        detail=detail,
    )


def signal_to_request(signal: SignalSeen) -> dict[str, Any]:
    """Return the JSON body for posting a signal to the controller."""
    fields = {
        name: getattr(signal, name)
        for name in (*SIGNAL_TEXT_FIELDS, *SIGNAL_INT_FIELDS, *SIGNAL_FLOAT_FIELDS)
    }
    return {name: value for name, value in fields.items() if value not in (None, "")}


def _line(value: Any, name: str, limit: int) -> str:
    if not isinstance(value, str) or not 0 < len(value) <= limit or not value.isprintable():
        raise ValueError(f"{name} must be a line of 1 to {limit} characters")
    return value


def _integer(value: Any, name: str, minimum: int, limit: int) -> int | None:
    if value is None:
        return None
    if type(value) is not int or not minimum <= value <= limit:
        raise ValueError(f"{name} must be a whole number between {minimum} and {limit}")
    return value


def _number(value: Any, name: str) -> float | None:
    if value is None:
        return None
    try:
        number = float(value) if type(value) in (int, float) else math.nan
    except OverflowError:
        number = math.nan
    if not math.isfinite(number):
        raise ValueError(f"{name} must be a number")
    return number
