"""Compute losses, step times, stalls and goodput from a run's reports and ledger."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from keepstep.core.state.incident import RESIZE, loss_is_upper_bound
from keepstep.dashboard.step_rows import StepTotals

# A step without an incident is a stall if it exceeds the median by both this factor and this margin.
STALL_FACTOR, STALL_MIN_S = 3.0, 0.1
WARMUP_STEPS = 4  # the first steps build buckets, caches and compiled code


@dataclass(frozen=True, slots=True, kw_only=True)
class Spread:
    """The minimum, mean and maximum of a value across ranks."""

    low: float
    mean: float
    high: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Stall:
    """A slow step. `lost_s` is its time beyond the median, and `incidents` holds incident numbers."""

    step: int
    at_s: float  # start, in Unix time
    lasted_s: float
    lost_s: float
    incidents: tuple[int, ...]
    early: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStats:
    """The statistics of a run. `span_s` runs from the first step report to the last, or else the whole run."""

    status: Mapping[str, Any]
    incidents: Sequence[Mapping[str, Any]]
    losses: Mapping[int, Spread] = field(default_factory=dict)
    non_finite_steps: int = 0  # steps in which some rank reported a non-finite loss
    step_times_s: Mapping[int, float] = field(default_factory=dict)
    step_time_spreads: Mapping[int, Spread] = field(default_factory=dict)  # keeps merged points' extremes
    median_step_s: float = 0.0
    stalls: Sequence[Stall] = ()
    missing_ranks: Sequence[int] = ()
    span_s: float = 0.0
    startup_s: float | None = None
    lost_to_incidents_s: float = 0.0
    lost_otherwise_s: float = 0.0
    clock_notes: Sequence[str] = ()
    # Above 1, `losses` and `step_times_s` hold merged points, keyed by their first step.
    steps_per_point: int = 1
    first_step: int = 0
    is_cut: bool = False  # whether earlier steps were too many to be counted
    cut_ranks: Sequence[int] = ()  # those whose oldest reports were dropped

    @property
    def goodput(self) -> float | None:
        """The share of the span not lost to stalls, or None if the span is empty."""
        if self.span_s <= 0:
            return None
        return max(0.0, 1.0 - (self.lost_to_incidents_s + self.lost_otherwise_s) / self.span_s)

    def step_of(self, incident: int) -> int | None:
        """Return the step that an incident delayed most."""
        held = [stall for stall in self.stalls if incident in stall.incidents]
        return max(held, key=lambda stall: stall.lasted_s).step if held else None


def is_starting(status: Mapping[str, Any]) -> bool:
    """Return whether the job is alive and has not begun to train."""
    return status.get("state") in ("setup", "waiting") and not status.get("step")


def stats_of_rows(
    status: Mapping[str, Any],
    incidents: Sequence[Mapping[str, Any]],
    rows_by_rank: Iterable[np.ndarray],
    now_s: float,
    *,
    missing_ranks: Sequence[int] = (),
    max_points: int | None = None,
) -> RunStats:
    """Compute a run's statistics from an array of `STEP_ROW` per rank. A rank's last row of a step counts.

    `status` and `incidents` are the JSON output of those commands. `now_s` is the Unix time, used for a running job.
    With `max_points`, neighbouring steps of the curves are merged. The other figures use every step.
    """
    started_s = status.get("started_s")
    totals = StepTotals()
    for rows in filter(len, rows_by_rank):
        totals.add(_numbered_across_resizes(rows, incidents))
    if not len(totals.rows):
        if is_starting(status):
            return RunStats(status=status, incidents=incidents)
        span_s = 0.0 if started_s is None else (status.get("ended_s") or now_s) - started_s
        stalled_s = _covered_s(_when(one, now_s) for one in incidents if _stops_training(one))
        return RunStats(
            status=status, incidents=incidents, span_s=span_s, lost_to_incidents_s=min(stalled_s, span_s)
        )
    rows = totals.rows
    steps = rows["step"]
    begun_s = totals.begun_s
    # A step ends when the last rank reports it. The first starts at the earliest report, in case of a restart.
    edges_s = np.maximum.accumulate(np.concatenate([[begun_s], rows["end_s"]]))
    times_s = np.diff(edges_s)
    median_step_s = float(np.median(times_s[1:])) if len(steps) > 1 else 0.0
    stalls = _stalls(steps, edges_s, median_step_s, _delayed_steps(steps, edges_s, incidents, now_s))

    width = 1 if max_points is None else math.ceil(len(steps) / max_points)
    points = steps[::width]
    if times_s[0] <= median_step_s:  # it is only the skew between the ranks
        times_s[0] = np.nan
    step_times = _spreads(
        points, width, lows=times_s, highs=times_s, sums=np.nan_to_num(times_s), counts=~np.isnan(times_s)
    )
    # The step that an open incident delays has no report yet.
    halted = status.get("state") in ("recovering", "rehearsing", "waiting")
    halted_s = max(0.0, now_s - float(edges_s[-1]) - median_step_s) if halted else 0.0
    return RunStats(
        status=status,
        incidents=incidents,
        losses=_spreads(
            points, width, lows=rows["low"], highs=rows["high"], sums=rows["sum"], counts=rows["count"]
        ),
        non_finite_steps=int(rows["is_non_finite"].sum()),
        step_times_s={step: spread.mean for step, spread in step_times.items()},
        step_time_spreads=step_times,
        median_step_s=median_step_s,
        stalls=stalls,
        missing_ranks=missing_ranks,
        span_s=float(edges_s[-1]) - begun_s + halted_s,
        startup_s=None if started_s is None else begun_s - started_s,
        lost_to_incidents_s=halted_s + sum(stall.lost_s for stall in stalls if stall.incidents),
        lost_otherwise_s=sum(stall.lost_s for stall in stalls if not stall.incidents),
        steps_per_point=width,
        first_step=int(steps[0]),
        is_cut=totals.is_cut,
    )


def _numbered_across_resizes(rows: np.ndarray, incidents: Sequence[Mapping[str, Any]]) -> np.ndarray:
    """Add the steps that a script's own checkpoint has kept. After such a resize, the ranks count from 0 again."""
    for incident in incidents:
        evidence = incident.get("evidence") or {}
        if RESIZE in evidence and loss_is_upper_bound(evidence) and incident["generations"]:
            rows, kept = rows.copy(), max(0, evidence[RESIZE]["step"] - incident["steps_lost"])
            rows["step"][rows["generation"] >= incident["generations"][-1]] += kept
    return rows


def _spreads(
    points: np.ndarray,
    width: int,
    *,
    lows: np.ndarray,
    highs: np.ndarray,
    sums: np.ndarray,
    counts: np.ndarray,
) -> dict[int, Spread]:
    """Merge every `width` steps into one of `points`. A step without values has NaN or infinite extremes."""
    starts = np.arange(0, len(counts), width)
    counts = np.add.reduceat(counts, starts, dtype=np.int64)
    has_values = counts > 0
    keys = points[has_values]
    lows = np.fmin.reduceat(lows, starts)[has_values]
    highs = np.fmax.reduceat(highs, starts)[has_values]
    means = np.add.reduceat(sums, starts)[has_values] / counts[has_values]
    return {
        step: Spread(low=low, mean=mean, high=high)
        for step, low, mean, high in zip(*(one.tolist() for one in (keys, lows, means, highs)), strict=True)
    }


def _when(incident: Mapping[str, Any], now_s: float) -> tuple[float, float]:
    """Return an incident's first sign and end in Unix time. The ledger has its opening on both clocks."""
    shift_s = float(incident["time_s"]) - float(incident["opened_s"])
    closed_s = incident.get("closed_s")
    return float(incident["first_evidence_s"]) + shift_s, now_s if closed_s is None else closed_s + shift_s


def _stops_training(incident: Mapping[str, Any]) -> bool:
    return incident.get("resolution") not in ("moved", "observed", "after_training")


def _delayed_steps(
    steps: np.ndarray, edges_s: np.ndarray, incidents: Sequence[Mapping[str, Any]], now_s: float
) -> dict[int, list[int]]:
    """Return incident numbers by the index of the step that they delayed.

    That is the recovery plan's target, or else the longest step that they overlap. Step `i` lasts from
    `edges_s[i]` to `edges_s[i + 1]`.
    """
    found: dict[int, list[int]] = {}
    for incident in incidents:
        since_s, until_s = _when(incident, now_s)
        start = int(np.searchsorted(edges_s[1:], since_s, side="right"))
        stop = int(np.searchsorted(edges_s[:-1], until_s, side="left"))
        if start < stop:
            target = np.flatnonzero(steps[start:stop] == incident.get("target"))
            place = target[0] if len(target) else np.argmax(np.diff(edges_s[start : stop + 1]))
            found.setdefault(start + int(place), []).append(int(incident["number"]))
    return found


def _stalls(
    steps: np.ndarray, edges_s: np.ndarray, median_step_s: float, delayed: Mapping[int, Sequence[int]]
) -> list[Stall]:
    """Return the steps that incidents delayed, and other unusually slow steps."""
    times_s = np.diff(edges_s)
    limit_s = max(STALL_FACTOR * median_step_s, median_step_s + STALL_MIN_S)
    return [
        Stall(
            step=int(steps[place]),
            at_s=float(edges_s[place]),
            lasted_s=float(times_s[place]),
            lost_s=max(0.0, float(times_s[place]) - median_step_s),
            incidents=tuple(delayed.get(place, ())),
            early=place < WARMUP_STEPS,
        )
        for place in sorted({*delayed, *np.flatnonzero(times_s > limit_s).tolist()})
    ]


def _covered_s(spans: Iterable[tuple[float, float]]) -> float:
    """Return the length of the union of the intervals."""
    covered_s, reached_s = 0.0, -math.inf
    for start_s, end_s in sorted(spans):
        covered_s += max(0.0, end_s - max(start_s, reached_s))
        reached_s = max(reached_s, end_s)
    return covered_s
