"""Compute losses, step times, stalls and goodput from a run's reports and ledger."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from keepstep.client.step_reports import Reports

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
    median_step_s: float = 0.0
    stalls: Sequence[Stall] = ()
    missing_ranks: Sequence[int] = ()
    span_s: float = 0.0
    startup_s: float | None = None
    lost_to_incidents_s: float = 0.0
    lost_otherwise_s: float = 0.0
    clock_notes: Sequence[str] = ()
    steps_per_point: int = (
        1  # above 1, `losses` and `step_times_s` hold merged points, keyed by their first step
    )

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


def compute_stats(
    status: Mapping[str, Any], incidents: Sequence[Mapping[str, Any]], reports: Reports, now_s: float
) -> RunStats:
    """Compute the statistics of a run.

    `status` and `incidents` are the JSON output of those commands. `now_s` is the Unix time, used for a
    running job.
    """
    started_s = status.get("started_s")
    lines = [line for rank in reports.ranks() for line in reports.lines[rank]]
    if not lines:
        span_s = 0.0 if started_s is None else (status.get("ended_s") or now_s) - started_s
        stalled_s = _covered_s(_when(one, now_s) for one in incidents if _stops_training(one))
        return RunStats(
            status=status, incidents=incidents, span_s=span_s, lost_to_incidents_s=min(stalled_s, span_s)
        )
    begun_s = min(line.time_s for line in lines)
    losses, non_finite_steps = _losses(reports)
    passed = _step_ends(reports)
    spans = _spans(passed, begun_s)
    times = {step: end_s - start_s for step, (start_s, end_s) in spans.items()}
    first = min(passed)
    median_step_s = median([seconds for step, seconds in times.items() if step != first] or [0.0])
    stalls = _stalls(spans, median_step_s, _delayed_steps(spans, incidents, now_s))
    if times[first] <= median_step_s:  # this is only the skew between the ranks, not a step time
        del times[first]
    return RunStats(
        status=status,
        incidents=incidents,
        losses=losses,
        non_finite_steps=non_finite_steps,
        step_times_s=times,
        median_step_s=median_step_s,
        stalls=stalls,
        missing_ranks=sorted(set(range(int(status.get("world_size") or 0))) - set(reports.ranks())),
        span_s=max(passed.values()) - begun_s,
        startup_s=None if started_s is None else begun_s - started_s,
        lost_to_incidents_s=sum(stall.lost_s for stall in stalls if stall.incidents),
        lost_otherwise_s=sum(stall.lost_s for stall in stalls if not stall.incidents),
    )


def _losses(reports: Reports) -> tuple[dict[int, Spread], int]:
    """Return the loss spread by step, and the number of steps with a non-finite loss."""
    values: dict[int, list[float]] = {}
    wrong = set()
    for rank in reports.ranks():
        for step, line in reports.counted(rank).items():
            if line.loss is not None and math.isfinite(line.loss):
                values.setdefault(step, []).append(line.loss)
            elif line.loss is not None:
                wrong.add(step)
    spreads = {
        step: Spread(low=min(found), mean=sum(found) / len(found), high=max(found))
        for step, found in sorted(values.items())
    }
    return spreads, len(wrong)


def _step_ends(reports: Reports) -> dict[int, float]:
    """Return when the last rank reported each step. For a recomputed step, use the final report."""
    passed: dict[int, float] = {}
    for rank in reports.ranks():
        for step, line in reports.counted(rank).items():
            passed[step] = max(passed.get(step, 0.0), line.time_s)
    return dict(sorted(passed.items()))


def _spans(passed: Mapping[int, float], begun_s: float) -> dict[int, tuple[float, float]]:
    """Return each step's start and end. The first starts at the earliest report, in case of a restart."""
    spans = {}
    last_s = begun_s
    for step, end_s in passed.items():
        spans[step] = (last_s, max(last_s, end_s))
        last_s = max(last_s, end_s)
    return spans


def _when(incident: Mapping[str, Any], now_s: float) -> tuple[float, float]:
    """Return an incident's first sign and end in Unix time. The ledger has its opening on both clocks."""
    shift_s = float(incident["time_s"]) - float(incident["opened_s"])
    closed_s = incident.get("closed_s")
    return float(incident["first_evidence_s"]) + shift_s, now_s if closed_s is None else closed_s + shift_s


def _stops_training(incident: Mapping[str, Any]) -> bool:
    return incident.get("resolution") not in ("moved", "observed", "after_training")


def _delayed_steps(
    spans: Mapping[int, tuple[float, float]], incidents: Sequence[Mapping[str, Any]], now_s: float
) -> dict[int, list[int]]:
    """Return incident numbers by delayed step: the recovery plan's target, or else the longest overlapped."""
    found: dict[int, list[int]] = {}
    steps = list(spans)  # also in time order
    starts_s, ends_s = [start_s for start_s, _ in spans.values()], [end_s for _, end_s in spans.values()]
    for incident in incidents:
        since_s, until_s = _when(incident, now_s)
        touched = steps[bisect_right(ends_s, since_s) : bisect_left(starts_s, until_s)]
        if touched:
            longest = max(touched, key=lambda step: spans[step][1] - spans[step][0])
            target = incident.get("target")
            found.setdefault(target if target in touched else longest, []).append(int(incident["number"]))
    return found


def _stalls(
    spans: Mapping[int, tuple[float, float]], median_step_s: float, touched: Mapping[int, Sequence[int]]
) -> list[Stall]:
    """Return the steps that incidents delayed, and other unusually slow steps."""
    found = []
    limit_s = max(STALL_FACTOR * median_step_s, median_step_s + STALL_MIN_S)
    for place, (step, (start_s, end_s)) in enumerate(spans.items()):
        lasted_s = end_s - start_s
        if step in touched or lasted_s > limit_s:
            found.append(
                Stall(
                    step=step,
                    at_s=start_s,
                    lasted_s=lasted_s,
                    lost_s=max(0.0, lasted_s - median_step_s),
                    incidents=tuple(touched.get(step, ())),
                    early=place < WARMUP_STEPS,
                )
            )
    return found


def _covered_s(spans: Iterable[tuple[float, float]]) -> float:
    """Return the length of the union of the intervals."""
    covered_s, reached_s = 0.0, -math.inf
    for start_s, end_s in sorted(spans):
        covered_s += max(0.0, end_s - max(start_s, reached_s))
        reached_s = max(reached_s, end_s)
    return covered_s
