"""The status's lines on the pool of nodes: those that are requested, drained or excluded."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from keepstep.core.text import span

MAX_LINES = 16


def node_request_lines(status: Mapping[str, Any]) -> list[str]:
    """Describe the replacement nodes that have not joined yet, or why none can be requested."""
    return _limited([_request_line(request) for request in status.get("node_requests") or ()])


def _request_line(request: Mapping[str, str]) -> str:
    if request["state"] == "rejected":
        return f"cannot get a replacement node: {request['detail']}"
    detail = f" ({request['detail']})" if request["detail"] else ""
    return f"a replacement node is {request['state']}: Slurm job {request['id']}{detail}"


def restricted_node_lines(status: Mapping[str, Any]) -> list[str]:
    """Describe each drain and each exclusion with its reason."""
    draining = status.get("draining") or {}
    drains = [f"node {node} is drained: {reason}" for node, reason in draining.items()]
    return drains + _limited([_exclusion_line(exclusion) for exclusion in status.get("exclusions") or ()])


def _exclusion_line(exclusion: Mapping[str, Any]) -> str:
    node = exclusion["node"]
    period = f"for another {span(exclusion['until_s'] - time.time())} or until `keepstep undrain {node}`"
    repaired = (
        "; it is back in service, and is used if no other node is free" if exclusion["repaired"] else ""
    )
    return f"node {node} is excluded {period}: {exclusion['reason']} (job {exclusion['job']}){repaired}"


def _limited(lines: list[str]) -> list[str]:
    hidden = len(lines) - MAX_LINES
    return lines if hidden <= 0 else [*lines[:MAX_LINES], f"... and {hidden} more: see --json"]
