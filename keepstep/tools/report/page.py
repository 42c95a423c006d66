"""Render a run as a self-contained HTML page, without scripts or external resources.

The page shares its figures, charts and style sheet with the dashboard. It works on a phone, in print, and in
light or dark mode. No information is conveyed by color alone.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from importlib.resources import files
from pathlib import Path
from typing import Any

from keepstep.client.views.status import ending_lines
from keepstep.dashboard.charts import HEIGHT, WIDTH, as_spreads, charts, downsample
from keepstep.dashboard.figures import headline, incident_card, notes, seconds, state_of, time_shares
from keepstep.dashboard.stats import RunStats, Stall
from keepstep.escaping import for_terminal

MAX_STALLS = 30


def _visible(value: object) -> object:
    """Show a value's control characters, which HTML escaping leaves active."""
    return for_terminal(value, keep="\n\t") if isinstance(value, str) else value


def page(stats: RunStats) -> str:
    """Return the page's HTML."""
    from jinja2 import Environment, FileSystemLoader, StrictUndefined

    environment = Environment(
        autoescape=True,
        finalize=_visible,
        loader=FileSystemLoader(Path(__file__).parent),
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    return environment.get_template("run_page.html").render(
        title=stats.status.get("job") or Path(str(stats.status.get("run_dir", "run"))).name,
        style=(files("keepstep.dashboard") / "static" / "base.css").read_text(encoding="utf-8"),
        state=state_of(stats),
        ending=ending_lines(stats.status),
        headline=headline(stats),
        parts=time_shares(stats),
        charts=charts(stats),
        box=(WIDTH, HEIGHT),
        notes=notes(stats),
        stalls=[_stall_row(stall) for stall in _longest(stats.stalls)],
        more_stalls=max(0, len(stats.stalls) - MAX_STALLS),
        incidents=[incident_card(incident, stats) for incident in stats.incidents],
        steps=_table(stats),
    )


def _stall_row(stall: Stall) -> Mapping[str, Any]:
    return {
        "step": f"{stall.step:,}",
        "at": time.strftime("%H:%M:%S", time.localtime(stall.at_s)),
        "lasted": seconds(stall.lasted_s),
        "incidents": stall.incidents,
        "why": "one of the first steps" if stall.early else "no incident",
    }


def _longest(stalls: Sequence[Stall]) -> list[Stall]:
    kept = sorted(stalls, key=lambda stall: -stall.lost_s)[:MAX_STALLS]
    return sorted(kept, key=lambda stall: stall.step)


def _table(stats: RunStats) -> list[tuple[str, str, str]]:
    """Return the chart data as table rows."""
    times = as_spreads(stats.step_times_s)
    losses = dict(downsample({step: stats.losses[step] for step in stats.losses if step in times})[0])
    return [
        (f"{step:,.0f}", f"{losses[step].mean:.6g}" if step in losses else "", seconds(spread.mean))
        for step, spread in downsample(times)[0]
    ]
