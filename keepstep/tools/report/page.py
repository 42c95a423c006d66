"""Render a run as a self-contained HTML page, without scripts or external resources.

Curves stretch with the page and labels are plain text, so the page works on a phone, in print, and in light
or dark mode. No information is conveyed by color alone.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from keepstep.client.views.incident import format_incident, format_outcome, span
from keepstep.core.replicas.formatting import counted
from keepstep.dashboard.stats import RunStats, Spread, Stall
from keepstep.escaping import for_terminal

MAX_POINTS = 800
MAX_STALLS = 30
CLOSE_MARKS = 0.12  # share of the width; closer labels would overlap on a phone
FLAT_RATIO = 8.0  # use a logarithmic axis if the peak exceeds this multiple of the median
WIDTH, HEIGHT = 1000.0, 300.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Tick:
    """An axis tick. `at` is a percentage of the axis, from the left or the bottom."""

    at: float
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Mark:
    """A marker for nearby incidents. It links to incident `first`, and `hits` are their positions."""

    at: float
    text: str
    first: int
    tooltip: str
    hits: Sequence[float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Chart:
    """A line and its min-max band, as SVG paths in a box of WIDTH by HEIGHT."""

    title: str
    note: str
    line: str
    band: str
    x_ticks: Sequence[Tick]
    y_ticks: Sequence[Tick]
    marks: Sequence[Mark]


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
        state=state_of(stats),
        headline=headline(stats),
        parts=_parts(stats),
        charts=_charts(stats),
        box=(WIDTH, HEIGHT),
        notes=notes(stats),
        stalls=[_stall_row(stall) for stall in _longest(stats.stalls)],
        more_stalls=max(0, len(stats.stalls) - MAX_STALLS),
        incidents=[_incident(incident, stats) for incident in stats.incidents],
        steps=_table(stats),
    )


# ---- text, also used on the terminal --------------------------------------------------------------


def state_of(stats: RunStats) -> str:
    """Describe the job's state, size, start time and duration."""
    status = stats.status
    words = [str(status.get("state", ""))]
    if status.get("world_size"):
        words.append(counted(status["world_size"], "rank"))
    if mode := status.get("protection_mode"):
        words.append(f"{mode} mode")
    if status.get("started_s"):
        words.append(f"started {time.strftime('%Y-%m-%d %H:%M', time.localtime(status['started_s']))}")
        if status.get("ended_s"):
            words.append(f"took {seconds(status['ended_s'] - status['started_s'])}")
    return ", ".join(filter(None, words))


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
    found = [
        ("goodput", share, f"of {seconds(stats.span_s)} {of}"),
        ("steps", "-" if steps is None else f"{steps:,}", whose),
        ("incidents", str(len(stats.incidents)), f"cost {seconds(stats.lost_to_incidents_s)}"),
    ]
    if stats.step_times_s:
        others = sum(1 for stall in stats.stalls if not stall.incidents)
        found += [
            ("step time", seconds(stats.median_step_s), "median"),
            ("other stalls", str(others), f"cost {seconds(stats.lost_otherwise_s)}"),
        ]
    return found


def notes(stats: RunStats) -> list[str]:
    """Return caveats about the figures."""
    found = []
    if not stats.step_times_s:
        found.append(
            "The script reported no steps: call run.report(loss=...) to get charts. Goodput excludes "
            "the time from the first sign of each failure until training resumed."
        )
    elif stats.missing_ranks:
        ranks = ", ".join(map(str, stats.missing_ranks[:8])) + (
            " ..." if len(stats.missing_ranks) > 8 else ""
        )
        found.append(
            f"The reports of rank {ranks} are missing: pass the run directories of other nodes with "
            "--reports."
        )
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


def _parts(stats: RunStats) -> list[tuple[str, str, float, str]]:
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


def _incident(incident: Mapping[str, Any], stats: RunStats) -> dict[str, Any]:
    from keepstep.ledger.incidents import PHASES

    phases = [(name, float(incident.get("phases_s", {}).get(name, 0.0))) for name in PHASES]
    whole, at, bars = sum(length for _, length in phases), 0.0, []
    for name, length in phases:
        if length > 0:
            bars.append((name, 100 * at / whole, 100 * length / whole, seconds(length)))
        at += length
    return {
        "number": incident["number"],
        "reason": incident.get("reason", ""),
        "when": time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(incident["time_s"])),
        "step": stats.step_of(incident["number"]),
        "outcome": format_outcome(incident),
        "blame": (incident.get("blame") or {}).get("text", ""),
        "phases": bars,
        "details": format_incident(incident),
    }


# ---- curves ---------------------------------------------------------------------------------------


def _charts(stats: RunStats) -> list[Chart]:
    times = {step: Spread(low=s, mean=s, high=s) for step, s in stats.step_times_s.items()}
    several = any(spread.low != spread.high for spread in stats.losses.values())
    return [
        _chart("Loss", "mean and range over the ranks" if several else "", stats.losses, stats),
        _chart("Step time", "seconds", times, stats),
    ] if len(times) > 1 else []  # fmt: skip


def _chart(title: str, note: str, values: Mapping[int, Spread], stats: RunStats) -> Chart:
    points, width = downsample(values)
    if width > 1:
        note += f"{', ' if note else ''}{width} steps per point"
    lows, highs = [p.low for _, p in points], [p.high for _, p in points]
    middle = median([p.mean for _, p in points] or [0.0])
    steep = bool(points) and min(lows) > 0 and max(highs) > FLAT_RATIO * middle
    if steep:
        note += f"{', ' if note else ''}logarithmic"
    ticks = _logarithmic(min(lows), max(highs)) if steep else _linear(lows, highs)
    bottom, top = ticks[0], ticks[-1]
    if steep and top / bottom > 1000:  # over a wide range, label only the powers of ten
        ticks = [value for value in ticks if math.isclose(math.log10(value) % 1, 0, abs_tol=1e-9)]
    steps = [*stats.step_times_s, *stats.losses]
    first, last = min(steps), max(steps)

    def x(step: float) -> float:
        return (step - first) / (last - first)

    def y(value: float) -> float:
        if steep:
            return math.log(value / bottom) / math.log(top / bottom)
        return (value - bottom) / (top - bottom)

    def path(values: Sequence[tuple[float, float]]) -> str:
        return " ".join(f"{WIDTH * x(step):.1f},{HEIGHT * (1 - y(value)):.1f}" for step, value in values)

    line = "M" + path([(step, p.mean) for step, p in points]) if points else ""
    band = ""
    if any(p.low != p.high for _, p in points):
        upper, lower = [(step, p.high) for step, p in points], [(step, p.low) for step, p in points]
        band = "M" + path([*upper, *reversed(lower)]) + "Z"
    x_ticks = [
        Tick(at=100 * x(step), text=f"{step:,.0f}") for step in _nice(first, last, 5) if first <= step <= last
    ]
    y_ticks = [Tick(at=100 * y(value), text=f"{value:.4g}") for value in ticks]
    marks = _marks({one["number"]: stats.step_of(one["number"]) for one in stats.incidents}, x, stats)
    return Chart(title=title, note=note, line=line, band=band, x_ticks=x_ticks, y_ticks=y_ticks, marks=marks)


def downsample(values: Mapping[int, Spread]) -> tuple[list[tuple[float, Spread]], int]:
    """Downsample to at most MAX_POINTS points (mean, minimum, maximum). Also return the steps per point."""
    steps = sorted(values)
    width = max(1, math.ceil(len(steps) / MAX_POINTS))
    points = []
    for start in range(0, len(steps), width):
        part = steps[start : start + width]
        found = [values[step] for step in part]
        mean = sum(one.mean for one in found) / len(found)
        spread = Spread(low=min(one.low for one in found), mean=mean, high=max(one.high for one in found))
        points.append((sum(part) / len(part), spread))
    return points, width


def _nice(low: float, high: float, count: int) -> list[float]:
    """Return about `count` ticks that cover the range, spaced 1, 2 or 5 times a power of ten apart."""
    rough = (high - low) / count or 1.0
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(power * factor for factor in (1, 2, 5, 10) if power * factor >= rough * 0.999)
    return [step * index for index in range(math.floor(low / step), math.ceil(high / step) + 1)]


def _linear(lows: Sequence[float], highs: Sequence[float]) -> list[float]:
    low, high = min(lows, default=0.0), max(highs, default=1.0)
    return _nice(low, high if high > low else low + (abs(low) or 1.0), 4)


def _logarithmic(low: float, high: float) -> list[float]:
    """Return ticks at 1, 2 and 5 times the powers of ten that cover the range."""
    powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    values = [factor * 10.0**power for power in powers for factor in (1, 2, 5)]
    first = max(index for index, value in enumerate(values) if value <= low * (1 + 1e-9))
    last = min(index for index, value in enumerate(values) if value >= high * (1 - 1e-9))
    return values[first : max(last, first + 1) + 1]


def _marks(steps: Mapping[int, int | None], x: Any, stats: RunStats) -> list[Mark]:
    """Return a marker for each incident that delayed a step. Nearby incidents share one."""
    groups: list[list[tuple[float, int]]] = []
    for hit in sorted((x(step), number) for number, step in steps.items() if step is not None):
        if groups and hit[0] - groups[-1][0][0] < CLOSE_MARKS:
            groups[-1].append(hit)
        else:
            groups.append([hit])
    reasons = {one["number"]: one.get("reason", "") for one in stats.incidents}
    marks = []
    for group in groups:
        numbers = sorted(number for _, number in group)
        many = len(numbers) > 1
        marks.append(
            Mark(
                at=50 * (group[0][0] + group[-1][0]),
                text=f"{numbers[0]}–{numbers[-1]}" if many else str(numbers[0]),
                first=numbers[0],
                tooltip="; ".join(f"incident {number}: {reasons[number]}" for number in numbers[:5]),
                hits=sorted({round(100 * at, 1) for at, _ in group}),
            )
        )
    return marks


def _table(stats: RunStats) -> list[tuple[str, str, str]]:
    """Return the chart data as table rows."""
    times = {step: Spread(low=s, mean=s, high=s) for step, s in stats.step_times_s.items()}
    losses = dict(downsample({step: stats.losses[step] for step in stats.losses if step in times})[0])
    return [
        (f"{step:,.0f}", f"{losses[step].mean:.6g}" if step in losses else "", seconds(spread.mean))
        for step, spread in downsample(times)[0]
    ]
