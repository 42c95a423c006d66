"""Reduce the controller's health readings to what the dashboard shows of each node."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from keepstep.client.views.health import format_reading
from keepstep.core.events import SEVERITIES

MAX_READINGS = 8


def health_document(report: Mapping[str, Any]) -> dict[str, Any]:
    """Summarize a response of the controller's `/api/health`, whose readings are sorted by severity."""
    nodes = {name: _node(node, report["now_s"]) for name, node in report["nodes"].items()}
    return {"dry_run": report["dry_run"], "nodes": nodes}


def _node(node: Mapping[str, Any], now_s: float) -> dict[str, Any]:
    readings = [one for one in node["readings"] if one["kind"] != "source"]
    slots = {
        slot: {"severity": severity, "verdict": found["verdict"]}
        for slot, found in node["slots"].items()
        if (severity := _worst(one for one in readings if one["slot"] == int(slot))) != "info"
        or found["verdict"]
    }
    shown = [
        {
            "text": format_reading(one),
            "age_s": max(0.0, now_s - one["seen_s"]),
            **{key: one[key] for key in ("severity", "slot", "source")},
        }
        for one in readings[:MAX_READINGS]
    ]
    return {"severity": _worst(readings), "verdict": node["verdict"], "slots": slots, "readings": shown}


def _worst(readings: Iterable[Mapping[str, Any]]) -> str:
    return str(max((one["severity"] for one in readings), key=SEVERITIES.index, default="info"))
