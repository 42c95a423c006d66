"""Lay out the charts of loss, step time and goodput, for the dashboard and the HTML report.

Curves are SVG paths that stretch with the page. Labels are positioned in percent, so they remain plain text.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from keepstep.core.launch import TRANSPARENT
from keepstep.dashboard.stats import RunStats, Spread

MAX_POINTS = 800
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


def charts(stats: RunStats) -> list[Chart]:
    """Return the charts of loss, step time and goodput that have data. They need at least two steps."""
    if len(stats.step_times_s) < 2:
        return []
    loss_notes = []
    if stats.status.get("protection_mode") == TRANSPARENT:
        loss_notes.append("as passed to backward(), summed per step")
    if any(spread.low != spread.high for spread in stats.losses.values()):
        loss_notes.append("mean and range over the ranks")
    found = [
        _chart("Loss", ", ".join(loss_notes), stats.losses, stats),
        _chart("Step time", "seconds", stats.step_time_spreads or as_spreads(stats.step_times_s), stats),
        _chart(
            "Goodput",
            "percent, since the first step",
            as_spreads(goodput_by_step(stats)),
            stats,
            percent=True,
        ),
    ]
    return [chart for chart in found if chart.line]


def as_spreads(values: Mapping[int, float]) -> dict[int, Spread]:
    return {step: Spread(low=value, mean=value, high=value) for step, value in values.items()}


def goodput_by_step(stats: RunStats) -> dict[int, float]:
    """Return the goodput up to each step, in percent, with the productive time spread evenly over the steps."""
    if not stats.goodput:
        return {}
    steps = sorted(stats.step_times_s)
    productive_s = stats.goodput * stats.span_s
    stalls = sorted(stats.stalls, key=lambda stall: -stall.step)
    found, lost_s = {}, 0.0
    for count, step in enumerate(steps, 1):
        while stalls and stalls[-1].step < step + stats.steps_per_point:
            lost_s += stalls.pop().lost_s
        so_far_s = productive_s * count / len(steps)
        found[step] = 100 * (so_far_s / (so_far_s + lost_s))
    return found


def _chart(
    title: str, note: str, values: Mapping[int, Spread], stats: RunStats, percent: bool = False
) -> Chart:
    points, width = downsample(values)
    width *= stats.steps_per_point
    if width > 1:
        note += f"{', ' if note else ''}{width} steps per point"
    lows, highs = [p.low for _, p in points], [p.high for _, p in points]
    middle = median([p.mean for _, p in points] or [0.0])
    if percent:  # end the axis at 100, and do not magnify differences below one point
        lows, highs = [*lows, 99.0], [100.0]
    steep = not percent and bool(points) and min(lows) > 0 and max(highs) > FLAT_RATIO * middle
    if steep:
        note += f"{', ' if note else ''}logarithmic"
    ticks = _logarithmic(min(lows), max(highs)) if steep else _linear(lows, highs)
    bottom, top = ticks[0], ticks[-1]
    if steep and top / bottom > 1000:  # over a wide range, label only the powers of ten
        ticks = [value for value in ticks if math.isclose(math.log10(value) % 1, 0, abs_tol=1e-9)]
    steps = [*stats.step_times_s, *stats.losses]
    first, last = min(steps), max(steps)

    def x(step: float) -> float:
        return min(1.0, (step - first) / (last - first))  # a merged point is keyed by its first step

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
        Tick(at=100 * x(step), text=f"{step:,.0f}")
        for step in _nice(first, last, 5)
        if first <= step <= last and step % 1 == 0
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


def _marks(steps: Mapping[int, int | None], x: Callable[[float], float], stats: RunStats) -> list[Mark]:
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
