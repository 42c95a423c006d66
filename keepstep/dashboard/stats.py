"""Compute losses, step times, stalls and goodput from a run's reports and ledger."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from keepstep.client.step_reports import RunReports
from keepstep.core.state.incident import RESIZE, loss_is_upper_bound

# A step without an incident is a stall if it exceeds the median by both this factor and this margin.
STALL_FACTOR, STALL_MIN_S = 3.0, 0.1
WARMUP_STEPS = 4  # the first steps build buckets, caches and compiled code
STEP_ROW = np.dtype(
    [("step", "i8"), ("generation", "i4"), ("time_s", "f8"), ("loss", "f8"), ("has_loss", "?")]
)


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


def step_row(step: int, generation: int, time_s: float, loss: float | None) -> tuple[float, ...]:
    """Return one report as a row of `STEP_ROW`."""
    return step, generation, time_s, math.nan if loss is None else loss, loss is not None


def compute_stats(
    status: Mapping[str, Any], incidents: Sequence[Mapping[str, Any]], reports: RunReports, now_s: float
) -> RunStats:
    """Compute the statistics of a run.

    `status` and `incidents` are the JSON output of those commands. `now_s` is the Unix time, used for a
    running job.
    """
    rows = [
        np.array(
            [step_row(line.step, line.generation, line.time_s, line.charted_loss) for line in lines], STEP_ROW
        )
        for _, lines in sorted(reports.lines.items())
    ]
    missing = sorted(set(range(int(status.get("world_size") or 0))) - set(reports.ranks()))
    return stats_of_rows(status, incidents, rows, now_s, missing_ranks=missing)


def stats_of_rows(
    status: Mapping[str, Any],
    incidents: Sequence[Mapping[str, Any]],
    rows_by_rank: Sequence[np.ndarray],
    now_s: float,
    *,
    missing_ranks: Sequence[int] = (),
    max_points: int | None = None,
) -> RunStats:
    """Like `compute_stats`, from an array of `STEP_ROW` per rank. A rank's last row of a step counts.

    With `max_points`, neighbouring steps of the curves are merged. The other figures use every step.
    """
    started_s = status.get("started_s")
    rows_by_rank = [_numbered_across_resizes(rows, incidents) for rows in rows_by_rank if len(rows)]
    if not rows_by_rank:
        if is_starting(status):
            return RunStats(status=status, incidents=incidents)
        span_s = 0.0 if started_s is None else (status.get("ended_s") or now_s) - started_s
        stalled_s = _covered_s(_when(one, now_s) for one in incidents if _stops_training(one))
        return RunStats(
            status=status, incidents=incidents, span_s=span_s, lost_to_incidents_s=min(stalled_s, span_s)
        )
    begun_s = min(float(rows["time_s"].min()) for rows in rows_by_rank)
    counted = np.concatenate([_last_of_each_step(rows) for rows in rows_by_rank])
    steps, places = np.unique(counted["step"], return_inverse=True)
    # A step ends when the last rank reports it. The first starts at the earliest report, in case of a restart.
    ends_s = np.full(len(steps), begun_s)
    np.maximum.at(ends_s, places, counted["time_s"])
    edges_s = np.maximum.accumulate(np.concatenate([[begun_s], ends_s]))
    times_s = np.diff(edges_s)
    median_step_s = float(np.median(times_s[1:])) if len(steps) > 1 else 0.0
    stalls = _stalls(steps, edges_s, median_step_s, _delayed_steps(steps, edges_s, incidents, now_s))

    width = 1 if max_points is None else math.ceil(len(steps) / max_points)
    point_of = steps[np.arange(len(steps)) // width * width]
    first = int(times_s[0] <= median_step_s)  # if so, it is only the skew between the ranks
    step_times = _spreads(point_of[first:], times_s[first:])
    finite = np.isfinite(counted["loss"])
    # The step that an open incident delays has no report yet.
    halted = status.get("state") in ("recovering", "waiting")
    halted_s = max(0.0, now_s - float(edges_s[-1]) - median_step_s) if halted else 0.0
    return RunStats(
        status=status,
        incidents=incidents,
        losses=_spreads(point_of[places][finite], counted["loss"][finite]),
        non_finite_steps=len(np.unique(places[counted["has_loss"] & ~finite])),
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
    )


def _numbered_across_resizes(rows: np.ndarray, incidents: Sequence[Mapping[str, Any]]) -> np.ndarray:
    """Add the steps that a script's own checkpoint has kept. After such a resize, the ranks count from 0 again."""
    for incident in incidents:
        if loss_is_upper_bound(evidence := incident.get("evidence") or {}) and incident["generations"]:
            rows, kept = rows.copy(), max(0, evidence[RESIZE]["step"] - incident["steps_lost"])
            rows["step"][rows["generation"] >= incident["generations"][-1]] += kept
    return rows


def _last_of_each_step(rows: np.ndarray) -> np.ndarray:
    newest_first = rows[::-1]
    return newest_first[np.unique(newest_first["step"], return_index=True)[1]]


def _spreads(steps: np.ndarray, values: np.ndarray) -> dict[int, Spread]:
    """Return the spread of the values that belong to each step."""
    keys, places, counts = np.unique(steps, return_inverse=True, return_counts=True)
    lows, highs = np.full(len(keys), np.inf), np.full(len(keys), -np.inf)
    np.minimum.at(lows, places, values)
    np.maximum.at(highs, places, values)
    means = np.bincount(places, values) / counts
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
            place = target[0] if len(target) else np.diff(edges_s[start : stop + 1]).argmax()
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
