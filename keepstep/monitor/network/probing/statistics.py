"""Reduces the probes that arrived from one peer in one window to an `Inbound`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from keepstep.monitor.network.encoding import MAX_ENVELOPE_POINTS
from keepstep.monitor.network.messages import FLOWS_PER_PAIR, Inbound, ProberEndpoint

# A probe with at most this excess did not wait in a full buffer: 1 MB drains in 80 µs at 100 Gbit/s.
IDLE_EXCESS_NS = 50_000
# Linux slews a clock by at most about 10%. A steeper envelope comes from a step or a queue.
_MAX_SLOPE = 0.25
_MAX_NS = 2**63 - 1

Point = tuple[int, int]


@dataclass(slots=True)
class Arrivals:
    """What arrived from one sender with one window's number.

    Attributes:
        since_s: When the first probe was read, on the monotonic clock.
        probes: By (pair, second), the flow and the receive timestamp, if there is one.
        stamps: The timestamp records that the probes carried. Some describe the window before.
    """

    since_s: float
    probes: dict[tuple[int, bool], tuple[int, int | None]] = field(default_factory=dict)
    stamps: set[bytes] = field(default_factory=set)
    corrupt: list[int] = field(default_factory=lambda: [0] * FLOWS_PER_PAIR)


def summarise(
    peer: ProberEndpoint, arrivals: Arrivals, sent_ns: Mapping[int, tuple[int, int]], drift_ppb: float | None
) -> Inbound:
    """Count all probes, and measure those whose pair has transmit timestamps in `sent_ns`."""
    received, trials, lost = ([0] * FLOWS_PER_PAIR for _ in range(3))
    points: list[Point] = []
    outcomes: list[tuple[int, bool]] = []
    for (pair, second), (flow, received_ns) in arrivals.probes.items():
        received[flow] += 1
        if received_ns is not None and pair in sent_ns:
            transmitted_ns = sent_ns[pair][second]
            points.append((transmitted_ns, received_ns - transmitted_ns))
            outcomes.append((flow, (pair, not second) not in arrivals.probes))

    hull = lower_envelope(points)
    line, slope = _line_under(hull, drift_ppb) if hull else (None, 0.0)
    excess: list[list[int]] = [[] for _ in range(FLOWS_PER_PAIR)]
    for (transmitted_ns, transit_ns), (flow, partner_lost) in zip(points, outcomes, strict=True):
        assert line is not None
        excess_ns = transit_ns - line[1] - round(slope * (transmitted_ns - line[0]))
        excess[flow].append(min(max(excess_ns, 0), _MAX_NS))
        if excess_ns <= IDLE_EXCESS_NS:
            trials[flow] += 1
            lost[flow] += partner_lost
    for values in excess:
        values.sort()
    overall = sorted(value for values in excess for value in values)
    return Inbound(
        peer=peer.host,
        incarnation=peer.incarnation,
        received=tuple(received),
        corrupt=tuple(arrivals.corrupt),
        idle_trials=tuple(trials),
        idle_lost=tuple(lost),
        envelope=_thin(hull),
        line=line,
        excess_ns=(overall[0], _percentile(overall, 50), _percentile(overall, 99)) if overall else None,
        flow_min_ns=tuple(values[0] if values else None for values in excess),
        flow_p50_ns=tuple(_percentile(values, 50) if values else None for values in excess),
        flow_p90_ns=tuple(_percentile(values, 90) if values else None for values in excess),
    )


def lower_envelope(points: Iterable[Point]) -> list[Point]:
    """Return the lower convex hull of (transmit timestamp, transit) points, in time order."""
    hull: list[Point] = []
    for x, y in sorted(points):
        if hull and hull[-1][0] == x:
            continue
        while len(hull) >= 2:
            (x0, y0), (x1, y1) = hull[-2:]
            if (x1 - x0) * (y - y0) > (y1 - y0) * (x - x0):
                break
            hull.pop()
        hull.append((x, y))
    return hull


def _line_under(hull: Sequence[Point], drift_ppb: float | None) -> tuple[Point, float]:
    """Return the middle point and the slope of a line that touches the hull from below."""
    middle_ns = (hull[0][0] + hull[-1][0]) // 2
    if drift_ppb is not None:
        slope = drift_ppb * 1e-9
    else:
        slope = next(((y1 - y0) / (x1 - x0) for (x0, y0), (x1, y1) in pairwise(hull) if x1 > middle_ns), 0.0)
    slope = min(max(slope, -_MAX_SLOPE), _MAX_SLOPE)
    return (middle_ns, min(y - round(slope * (x - middle_ns)) for x, y in hull)), slope


def _thin(hull: Sequence[Point]) -> tuple[Point, ...]:
    """Keep both ends and evenly spaced points. Leaving points out can only widen the clock error bound."""
    if len(hull) <= MAX_ENVELOPE_POINTS:
        return tuple(hull)
    last = MAX_ENVELOPE_POINTS - 1
    return tuple(hull[index * (len(hull) - 1) // last] for index in range(last + 1))


def _percentile(ordered: Sequence[int], percent: int) -> int:
    """Return the nearest-rank percentile."""
    return ordered[(len(ordered) * percent + 99) // 100 - 1]
