"""A bounded history of the hosts' clock offsets, which puts their timestamps on one timeline.

Each host's offset is a piecewise linear function of its own clock, broken where a clock was stepped.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from keepstep.core.network.clocks import ClockEstimate

TOLERANCE_NS = 20_000  # measurements this close to the line between their neighbours are not stored
MAX_POINTS = 1 << 16  # over all hosts
MIN_HOST_POINTS, MAX_HOST_POINTS = 16, 1024
MAX_HOSTS = 8192
MIN_STEP_NS = 1_000_000
MAX_SLEW = 0.1  # chrony slews by at most 1/12
MAX_EXTRAPOLATION_NS = 60 * 10**9  # further from a measurement, its drift is no longer applied
UNKNOWN_DRIFT = 1e-4


class Point(NamedTuple):
    """A host's offset when its own clock showed `host_ns`.

    Attributes:
        error_ns: The largest error of the line from the previous point to this one.
        step_within_ns: If a clock was stepped since the previous point, the time that really passed. Else 0.
    """

    host_ns: int
    offset_ns: int
    drift_ppb: int
    error_ns: int
    step_within_ns: int = 0


class Corrected(NamedTuple):
    """A time on the reference's clock."""

    ns: int
    error_ns: int


class ClockHistory:
    """Collects estimates. All offsets refer to the clock of `reference`, which is "" until there are any."""

    def __init__(self, reference: str = "", points: Mapping[str, Sequence[Point]] | None = None) -> None:
        self.reference = reference
        self.points = {host: list(found) for host, found in (points or {}).items()}
        # By host: the slopes that keep its last line close to all the measurements that the line replaces.
        self._slopes: dict[str, tuple[float, float]] = {}
        self._latest: dict[str, tuple[int, float]] = {}  # by host: its last estimate's `at_ns`, and `now_s`

    def add(self, reference: str, estimates: Mapping[str, ClockEstimate], now_s: float) -> None:
        """Add one window's estimates. `now_s` is on a clock that is never stepped."""
        if reference != self.reference:
            self._rebase(reference, estimates)
        for host, estimate in estimates.items():
            at_ns, then_s = self._latest.get(host, (None, None))
            if estimate.at_ns != at_ns:
                self._append(host, estimate, None if then_s is None else round((now_s - then_s) * 1e9))
                self._latest[host] = (estimate.at_ns, now_s)
        while len(self.points) > MAX_HOSTS:
            oldest = next(iter(self.points))
            for by_host in (self.points, self._slopes, self._latest):
                by_host.pop(oldest, None)
        limit = min(MAX_HOST_POINTS, max(MIN_HOST_POINTS, MAX_POINTS // max(1, len(self.points))))
        for host, points in self.points.items():
            while len(points) > limit:
                _thin(points)
                self._slopes.pop(host, None)

    def to_json(self) -> dict[str, Any]:
        """Return a copy that can be serialised."""
        return {
            "reference": self.reference,
            "hosts": {host: list(found) for host, found in self.points.items()},
        }

    @classmethod
    def from_json(cls, value: Any) -> ClockHistory:
        """Parse the result of `to_json`, or `{}`. Raises ValueError if it is malformed."""
        if value == {}:
            return cls()
        try:
            reference = value["reference"]
            points = {host: [Point(*row) for row in rows] for host, rows in value["hosts"].items()}
        except (TypeError, KeyError, AttributeError):
            raise ValueError("expected a reference and a list of points for each host") from None
        if not isinstance(reference, str) or not all(map(_is_valid, points.values())):
            raise ValueError("a host's points are missing, out of range or out of order")
        return cls(reference, points)

    def _rebase(self, reference: str, estimates: Mapping[str, ClockEstimate]) -> None:
        """Shift the past onto a new reference's clock, so that the timeline has no jump."""
        common = [host for host in (reference, *estimates) if host in self.points and host in estimates]
        if common:
            host = max(common, key=lambda host: self.points[host][-1].host_ns - _host_ns(estimates[host]))
            now = estimates[host]
            shift_ns = _extrapolate(self.points[host][-1], _host_ns(now))[0] - now.offset_ns
            for points in self.points.values():
                points[:] = [point._replace(offset_ns=point.offset_ns - shift_ns) for point in points]
        self.reference = reference

    def _append(self, host: str, estimate: ClockEstimate, elapsed_ns: int | None) -> None:
        error_ns = estimate.bound_ns + TOLERANCE_NS
        new = Point(_host_ns(estimate), estimate.offset_ns, round(estimate.drift_ppb), error_ns)
        # Reinserting keeps the hosts in the order in which they were last measured.
        points = self.points[host] = self.points.pop(host, [])
        if not points:
            points.append(new)
            return
        last = points[-1]
        span_ns = new.host_ns - last.host_ns
        if elapsed_ns is None:
            elapsed_ns = min(abs(span_ns), abs(span_ns - new.offset_ns + last.offset_ns))
        surprise_ns = abs(new.offset_ns - last.offset_ns - round(last.drift_ppb * elapsed_ns / 1e9))
        if span_ns <= 0 or surprise_ns > max(MIN_STEP_NS + 2 * error_ns, MAX_SLEW * elapsed_ns):
            points.append(new._replace(step_within_ns=max(1, elapsed_ns)))
            self._slopes.pop(host, None)
            return
        # A step that is small enough to be a slew could have happened anywhere in between.
        new = new._replace(error_ns=error_ns + surprise_ns)
        if host in self._slopes:
            first, (low, high) = points[-2], self._slopes[host]
            margin = TOLERANCE_NS / (last.host_ns - first.host_ns)
            low, high = max(low, _slope(first, last) - margin), min(high, _slope(first, last) + margin)
            if low <= _slope(first, new) <= high:
                points[-1] = new._replace(error_ns=max(new.error_ns, last.error_ns))
                self._slopes[host] = (low, high)
                return
        points.append(new)
        self._slopes[host] = (-math.inf, math.inf)


class Timeline:
    """Converts hosts' timestamps to the reference's clock. It is false if there is no estimate at all.

    Attributes:
        most_ahead_ns: No correction subtracts more. No correction adds more than `most_behind_ns`.
    """

    def __init__(self, history: ClockHistory) -> None:
        self.reference = history.reference
        self._runs = {host: list(_runs(points)) for host, points in history.points.items()}
        offsets = [0]
        for runs in self._runs.values():
            for run in runs:
                offsets += [point.offset_ns for point in run.points]
                offsets += [run.offset_at(0)[0], run.offset_at(1 << 63)[0]]
        self.most_ahead_ns, self.most_behind_ns = max(offsets), -min(offsets)

    def __bool__(self) -> bool:
        return bool(self._runs)

    def correct(self, host: str, host_ns: int, not_before_ns: int = 0) -> Corrected | None:
        """Return the reference's time when the host's clock showed `host_ns`, or None for an unknown host.

        Near a step, and wherever a clock that was set back repeats itself, several times are possible. The
        result is the earliest that does not precede `not_before_ns`, and its error covers the later ones.
        """
        runs = self._runs.get(host)
        if runs is None:
            return None
        possible = [run for run in runs if run.from_ns <= host_ns <= run.to_ns] or [
            min(runs, key=lambda run: max(run.from_ns - host_ns, host_ns - run.to_ns))
        ]
        found = []
        for run in possible:
            offset_ns, error_ns = run.offset_at(host_ns)
            found.append(Corrected(host_ns - offset_ns, error_ns))
        first, *others = sorted(one for one in found if one.ns >= not_before_ns) or found[-1:]
        return Corrected(
            first.ns, max([first.error_ns, *(abs(one.ns - first.ns) + one.error_ns for one in others)])
        )


class _Run(NamedTuple):
    """The points between two steps, and the times that the host's clock can have shown meanwhile."""

    points: Sequence[Point]
    from_ns: float
    to_ns: float

    def offset_at(self, host_ns: int) -> tuple[int, int]:
        """Return the offset and its error."""
        after = bisect_left(self.points, (host_ns,))
        if after in (0, len(self.points)):
            return _extrapolate(self.points[-1 if after else 0], host_ns)
        return _interpolate(self.points[after - 1], self.points[after], host_ns), self.points[after].error_ns


def _runs(points: Sequence[Point]) -> Iterator[_Run]:
    starts = [index for index, point in enumerate(points) if point.step_within_ns or not index]
    for start, end in zip(starts, [*starts[1:], len(points)], strict=True):
        yield _Run(
            points[start:end],
            points[start].host_ns - points[start].step_within_ns if start else -math.inf,
            points[end - 1].host_ns + points[end].step_within_ns if end < len(points) else math.inf,
        )


def _thin(points: list[Point]) -> None:
    """Remove the points that matter least, up to an eighth. Those next to a step stay, except the oldest."""
    errors = {}
    for index, (before, point, after) in enumerate(zip(points, points[1:], points[2:], strict=False), 1):
        if not point.step_within_ns and not after.step_within_ns:
            deviation_ns = abs(_interpolate(before, after, point.host_ns) - point.offset_ns)
            errors[index] = max(point.error_ns, after.error_ns) + deviation_ns
    removed: set[int] = set()
    for index in sorted(errors, key=errors.__getitem__)[: len(points) // 8]:
        if not removed & {index - 1, index + 1}:
            removed.add(index)
            points[index + 1] = points[index + 1]._replace(error_ns=errors[index])
    points[:] = [point for index, point in enumerate(points) if index not in (removed or {0})]


def _is_valid(points: Sequence[Point]) -> bool:
    return (
        bool(points)
        and all(type(number) is int and abs(number) < 1 << 62 for point in points for number in point)
        and all(b.step_within_ns or a.host_ns < b.host_ns for a, b in pairwise(points))
    )


def _host_ns(estimate: ClockEstimate) -> int:
    return estimate.at_ns + estimate.offset_ns


def _slope(first: Point, second: Point) -> float:
    return (second.offset_ns - first.offset_ns) / (second.host_ns - first.host_ns)


def _interpolate(first: Point, second: Point, host_ns: int) -> int:
    return first.offset_ns + round((host_ns - first.host_ns) * _slope(first, second))


def _extrapolate(point: Point, host_ns: int) -> tuple[int, int]:
    """Return the offset and its error."""
    distance_ns = host_ns - point.host_ns
    drifting_ns = max(-MAX_EXTRAPOLATION_NS, min(MAX_EXTRAPOLATION_NS, distance_ns))
    offset_ns = point.offset_ns + round(drifting_ns * point.drift_ppb / 1e9)
    return offset_ns, point.error_ns + round(abs(distance_ns) * UNKNOWN_DRIFT)
