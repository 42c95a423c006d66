"""The table that `keepstep health` prints."""

from __future__ import annotations

from typing import Any

from keepstep.client.views.console import Table

STYLES = {"info": "", "warn": "yellow", "critical": "bold red"}
MAX_INFO_READINGS = 6


def health_table(report: dict[str, Any], *, everything: bool = False) -> Table:
    """Build the table from an /api/health response. The last column is the policy's decision."""
    dry = " (dry run: policy decisions are only logged)" if report.get("dry_run") else ""
    title = f"health of {report.get('job', '')}{dry}"
    table = Table("node", "where", "reading", "age", "decision", title=title, title_justify="left")
    for node, found in report["nodes"].items():
        readings = [r for r in found["readings"] if r["kind"] != "source"]
        own = [r for r in readings if r["slot"] is None]
        _rows(table, node, "", own, found["verdict"], report["now_s"], everything)
        slots = sorted({*map(int, found["slots"]), *(r["slot"] for r in readings if r["slot"] is not None)})
        for slot in slots:
            of_slot = [r for r in readings if r["slot"] == slot]
            verdict = found["slots"].get(str(slot), {}).get("verdict", "")
            if of_slot or verdict or everything:
                _rows(table, node, f"slot {slot}", of_slot, verdict, report["now_s"], everything)
        if everything:
            for state in (r for r in found["readings"] if r["kind"] == "source"):
                table.add_row(node, f"source {state['source']}", state["detail"], "", "")
    return table


def _rows(
    table: Table,
    node: str,
    where: str,
    readings: list[dict[str, Any]],
    decided: str,
    now_s: float,
    everything: bool,
) -> None:
    """Add a row for each warning or critical reading. Informational ones share a row unless `everything`."""
    listed = [r for r in readings if r["severity"] != "info" or everything]
    merged = [r for r in readings if r not in listed and r["value"] is not None]
    lines = [
        (
            f"{r['source']} {format_reading(r)}",
            STYLES.get(r["severity"], ""),
            format_age(now_s - r["seen_s"]),
            r["verdict"],
        )
        for r in listed
    ]
    if merged:
        newest = max(r["seen_s"] for r in merged)
        text = ", ".join(format_reading(r) for r in merged[:MAX_INFO_READINGS])
        lines.append(
            (text + (", ..." if len(merged) > MAX_INFO_READINGS else ""), "", format_age(now_s - newest), "")
        )
    if decided:
        lines.insert(0, ("latest policy decision", "bold", "", decided))
    for text, style, old, verdict in lines or [("no readings", "dim", "", "")]:
        table.add_row(node, where, text, old, verdict, style=style)


def format_reading(reading: dict[str, Any]) -> str:
    """Format a reading, such as "temperature gpu3 61 of 87"."""
    text = str(reading["kind"])
    if reading["device"]:
        text += f" {reading['device']}"
    if reading["code"] is not None:
        text += f" {reading['code']}"
    if reading["value"] is not None:
        text += f" {reading['value']:g}"
        text += f" of {reading['limit']:g}" if reading["limit"] is not None else ""
    if reading["count"] > 1 and reading["value"] is None:
        text += f" ({reading['count']} times)"
    if reading["detail"] and reading["severity"] != "info":
        text += f": {reading['detail']}"
    return text


def format_age(seconds: float) -> str:
    """Format an age, such as "12 s", "5 min" or "3 h"."""
    seconds = max(0.0, seconds)
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.0f} h"
