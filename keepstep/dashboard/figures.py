"""Describe a run's statistics for display: in the dashboard, the HTML report and `keepstep report`."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from keepstep.client.views.incident import blame_finding, format_incident
from keepstep.client.views.status import overhead_causes, shown_state
from keepstep.core.launch import TRANSPARENT
from keepstep.core.overhead import format_overhead, shown_advice, with_added_time
from keepstep.core.state.incident_text import format_outcome, incident_title
from keepstep.core.text import counted, span
from keepstep.dashboard.charts import HEIGHT, WIDTH, charts
from keepstep.dashboard.stats import RunStats, is_starting
from keepstep.ledger.incidents import labeled_phases

MAX_INCIDENTS = 200


def figures(stats: RunStats) -> dict[str, Any]:
    """Return the dashboard's figures, charts and newest incidents as JSON values. Text is not escaped."""
    newest = sorted(stats.incidents, key=lambda incident: -incident["number"])[:MAX_INCIDENTS]
    return {
        "size": _size_and_times(stats.status),
        "headline": headline(stats),
        "shares": time_shares(stats),
        "notes": notes(stats),
        "box": (WIDTH, HEIGHT),
        "charts": [asdict(chart) for chart in charts(stats)],
        "incidents": [incident_card(incident, stats) for incident in newest],
    }


def state_of(stats: RunStats) -> str:
    """Describe the job's state, size, start time and duration."""
    return ", ".join(filter(None, [shown_state(stats.status), _size_and_times(stats.status)]))


def _size_and_times(status: Mapping[str, Any]) -> str:
    words = []
    if status.get("world_size"):
        words.append(counted(status["world_size"], "rank"))
    if mode := status.get("protection_mode"):
        words.append(f"{mode} mode")
    if status.get("started_s"):
        words.append(f"started {time.strftime('%Y-%m-%d %H:%M', time.localtime(status['started_s']))}")
        if status.get("ended_s"):
            words.append(f"took {seconds(status['ended_s'] - status['started_s'])}")
    return ", ".join(words)


def headline(stats: RunStats) -> list[tuple[str, str, str]]:
    """Return the headline figures as (name, value, explanation)."""
    steps, whose = stats.status.get("step"), "committed by all ranks"
    if steps is None and stats.step_times_s:  # older ledgers do not record the step
        steps, whose = max(stats.step_times_s) + 1, "reported"
    share = "-" if stats.goodput is None else f"{_floor(100 * stats.goodput, 1):.1f}%"
    of = (
        "from the first step's report to the last"
        if stats.step_times_s
        else "from start to end, according to the ledger"
    )
    cost = f"cost {seconds(stats.lost_to_incidents_s)}"
    if any(incident["state"] == "open" for incident in stats.incidents):
        cost = f"{cost} so far" if stats.lost_to_incidents_s else "one is open"
    starting = stats.goodput is None and is_starting(stats.status)
    found = [
        ("goodput", share, "training has not begun" if starting else f"of {seconds(stats.span_s)} {of}"),
        ("steps", "-" if steps is None else f"{steps:,}", whose),
        ("incidents", str(len(stats.incidents)), cost),
    ]
    if stats.step_times_s:
        others = sum(1 for stall in stats.stalls if not stall.incidents)
        found += [
            ("step time", seconds(stats.median_step_s), "median"),
            ("other stalls", str(others), f"cost {seconds(stats.lost_otherwise_s)}"),
        ]
    if overhead := stats.status.get("overhead"):
        added = format_overhead(with_added_time(overhead)["added"])
        found.append(("overhead", added, overhead_causes(overhead)))
    return found


def notes(stats: RunStats) -> list[str]:
    """Return caveats about the figures."""
    found = []
    if advice := (stats.status.get("overhead") or {}).get("advice"):
        found.append(f"{shown_advice(advice)}.")
    if not stats.step_times_s and not is_starting(stats.status):
        # Transparent mode reports its steps itself, and an unprotected script has no `run`.
        can_report = (
            stats.status.get("protection_mode") != TRANSPARENT and stats.status.get("generation") is not None
        )
        found.append(
            f"The script reported no steps{': call run.report(loss=...) to get charts' if can_report else ''}. "
            "Goodput excludes the time from the first sign of each failure until training resumed."
        )
    elif stats.step_times_s and stats.missing_ranks:
        ranks = ", ".join(map(str, stats.missing_ranks[:8])) + (
            " ..." if len(stats.missing_ranks) > 8 else ""
        )
        found.append(
            f"The reports of rank {ranks} are missing: pass the run directories of other nodes with "
            "--reports."
        )
    if stats.cut_ranks:
        found.append(
            f"Only the newest reports of {counted(len(stats.cut_ranks), 'rank')} were kept, so earlier steps "
            "are sampled from any other ranks."
        )
    if stats.first_step and (stats.is_cut or stats.cut_ranks):
        found.append(f"Goodput, times and losses cover the steps from {stats.first_step:,} on.")
    if changed := (stats.status.get("checkpoints") or {}).get("changed"):
        listed = "; ".join(changed["changes"]) + ("; and more" if changed["truncated"] else "")
        found.append(f"From step {changed['step']} on, this is no longer the same run: {listed}.")
    if stats.non_finite_steps:
        found.append(f"{counted(stats.non_finite_steps, 'step')} had a non-finite loss, which is not shown.")
    return found + [f"{note[0].upper()}{note[1:]}." for note in stats.clock_notes]


def seconds(value: float) -> str:
    """Format a duration, such as 34.4 ms, 1.54 s, 12 min 5 s or 3 h 20 min."""
    if value <= 0:
        return "nothing"
    if value < 0.9995:
        return f"{1000 * value:.3g} ms"
    if value < 99.5:
        return f"{value:.3g} s"
    return f"{int(value // 60)} min {int(value % 60)} s" if value < 3600 else span(value)


def _floor(value: float, digits: int) -> float:
    return math.floor(value * 10**digits) / 10**digits


def time_shares(stats: RunStats) -> list[tuple[str, str, float, str]]:
    """Return the breakdown of the run's time as (kind, name, percent, time)."""
    if stats.span_s <= 0:
        return []
    lost = stats.lost_to_incidents_s + stats.lost_otherwise_s
    times = [
        ("training", "training", max(0.0, stats.span_s - lost)),
        ("incidents", "lost to incidents", stats.lost_to_incidents_s),
        ("stalls", "other stalls", stats.lost_otherwise_s),
    ]
    return [(kind, name, 100 * part / stats.span_s, seconds(part)) for kind, name, part in times if part > 0]


def incident_card(incident: Mapping[str, Any], stats: RunStats) -> dict[str, Any]:
    """Describe an incident. Its `phases` are (name, start, length, time), positioned in percent."""
    phases = labeled_phases(incident)
    whole, at, bars = sum(length for _, length in phases), 0.0, []
    for name, length in phases:
        if length > 0:
            bars.append((name, 100 * at / whole, 100 * length / whole, seconds(length)))
        at += length
    return {
        "number": incident["number"],
        "open": incident["state"] == "open",
        "planned": incident.get("resolution") == "moved" and not incident.get("victims"),
        "reason": incident_title(incident),
        "when": time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(incident["time_s"])),
        "step": stats.step_of(incident["number"]),
        "outcome": format_outcome(incident),
        "blame": blame_finding(incident),
        "phases": bars,
        "details": format_incident(incident),
    }
