"""Say whether a failure would be recovered now, and if not, why."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from keepstep.client.views.status import (
    directory_lines,
    ending_lines,
    protection_line,
    risk_lines,
    shown_state,
)
from keepstep.core.replicas.summary import replica_line
from keepstep.dashboard.follower import JobStatus


def protection_document(snapshot: JobStatus, replicas: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the `level`, `headline` and `reasons`. `replicas` is the replica table, if it is known."""
    level, headline, reasons = _judge(snapshot, replicas)
    return {"level": level, "headline": headline, "reasons": reasons}


def _judge(snapshot: JobStatus, replicas: Mapping[str, Any] | None) -> tuple[str, str, list[str]]:
    status = snapshot.status
    if status["exit_code"] is not None or status.get("outcome"):
        return "ended", shown_state(status).capitalize(), ending_lines(status)
    if snapshot.connection == "down":
        return "unknown", "Controller not responding", ["no failure is recovered while it is down"]
    if off := protection_line(status):
        return "off", "Not protected", [off, *directory_lines(status)]
    if status["generation"] is None or status["state"] == "setup":
        waiting = [f"waiting for {status['waiting_for']}"] if status["waiting_for"] else []
        return "unknown", "Starting", (waiting or ["training has not begun"]) + directory_lines(status)
    risks = risk_lines(status)
    if replicas is not None and replicas["complete"]:
        line, level = replica_line(replicas)
        risks += [] if level == "info" else [line]
    return ("degraded", "Protected, with limits", risks) if risks else ("on", "Protected", [])
