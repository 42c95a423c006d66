"""Fits the offset between two clocks to one window of probes, for all pairs of hosts at once.

The offset is the second host's clock minus the first's, as a function of the first's. No probe arrives before
it is sent, so a forward transit is a point above the offset, and a negated reverse transit is one below it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Envelope = Sequence[tuple[int, int]]

# Linux slews a clock by at most about 10%, and two clocks can be slewed in opposite directions.
MAX_SLOPE = 0.25
# The time for which both directions must have probes.
MIN_OVERLAP_NS = 10_000_000
_BISECTIONS = 40  # resolves the slope to 0.001 ppb


@dataclass(frozen=True, slots=True)
class Lines:
    """One line per pair: its value in nanoseconds at the pair's centre, and its slope."""

    value: Floats
    slope: Floats

    def where(self, condition: NDArray[np.bool_], other: Lines) -> Lines:
        """Return these lines where `condition` holds, and the others elsewhere."""
        return Lines(
            np.where(condition, self.value, other.value), np.where(condition, self.slope, other.slope)
        )


@dataclass(frozen=True, slots=True)
class PairFits:
    """One entry per pair. Floats are relative to the two integers, so large offsets cost no precision.

    Attributes:
        centre_ns: The middle of the probes, on the first host's clock.
        base_ns: The origin of all offsets of the pair.
        middle: The line with the largest margin to the points on both sides.
        margin: That margin: half the smallest round trip, or less if the offset is not a straight line.
        upper: The edge of the forward envelope at the centre. `lower` is that of the reverse envelope.
        min_slope: With `max_slope`, the range of the lines that pass between the envelopes.
    """

    centre_ns: list[int]
    base_ns: list[int]
    middle: Lines
    margin: Floats
    upper: Lines
    lower: Lines
    min_slope: Floats
    max_slope: Floats


def can_fit(forward: Envelope, reverse: Envelope) -> bool:
    """Return whether both directions have probes for long enough at the same time."""
    if not forward or not reverse:
        return False
    start_ns, end_ns = _overlap(forward, reverse)
    return end_ns - start_ns >= MIN_OVERLAP_NS


def fit_pairs(pairs: Sequence[tuple[Envelope, Envelope]]) -> PairFits:
    """Fit the (forward, reverse) envelopes of at least one pair. All of them must satisfy `can_fit`."""
    centres_ns = [sum(_overlap(forward, reverse)) // 2 for forward, reverse in pairs]
    bases_ns = [forward[0][1] for forward, _ in pairs]
    above, below = [], []
    for (forward, reverse), centre_ns, base_ns in zip(pairs, centres_ns, bases_ns, strict=True):
        above.append([(sent - centre_ns, transit - base_ns) for sent, transit in forward])
        below.append([(sent + transit - centre_ns, -transit - base_ns) for sent, transit in reverse])
    upper, lower = _Points.padded(above), _Points.padded(below)
    middle, margin = _max_margin(upper, lower)
    return PairFits(
        centres_ns,
        bases_ns,
        middle,
        margin,
        upper.central_edge(),
        lower.central_edge(),
        -_steepest(lower.mirrored(), upper.mirrored()),
        _steepest(upper, lower),
    )


def _overlap(forward: Envelope, reverse: Envelope) -> tuple[int, int]:
    return max(forward[0][0], sum(reverse[0])), min(forward[-1][0], sum(reverse[-1]))


@dataclass(frozen=True, slots=True)
class _Points:
    """One row of points per pair. The first lies before time 0 and the last after it."""

    time: Floats
    value: Floats

    @staticmethod
    def padded(rows: list[list[tuple[int, int]]]) -> _Points:
        lengths = np.fromiter(map(len, rows), dtype=np.int64)
        flat = np.array([point for row in rows for point in row], dtype=np.float64)
        # Repeating a row's last point changes no fit.
        index = (lengths.cumsum() - lengths)[:, None] + np.minimum(
            np.arange(np.max(lengths)), lengths[:, None] - 1
        )
        return _Points(flat[index, 0], flat[index, 1])

    def mirrored(self) -> _Points:
        return _Points(self.time, -self.value)

    def intercepts(self, slope: Floats) -> Floats:
        return self.value - slope[:, None] * self.time

    def central_edge(self) -> Lines:
        rows, after = np.arange(len(self.time)), (self.time > 0).argmax(axis=1)
        time, value = self.time[rows, after], self.value[rows, after]
        slope = (value - self.value[rows, after - 1]) / (time - self.time[rows, after - 1])
        return Lines(value - slope * time, slope)


def _max_margin(upper: _Points, lower: _Points) -> tuple[Lines, Floats]:
    """Bisect the slope. The margin is concave in it, and grows while the lower contact is the later one."""
    rows = np.arange(len(upper.time))
    slope, step = np.zeros(len(rows)), MAX_SLOPE
    for _ in range(_BISECTIONS):
        step /= 2
        upper_contact = upper.time[rows, upper.intercepts(slope).argmin(axis=1)]
        lower_contact = lower.time[rows, lower.intercepts(slope).argmax(axis=1)]
        slope += step * np.sign(lower_contact - upper_contact)
    top, bottom = upper.intercepts(slope).min(axis=1), lower.intercepts(slope).max(axis=1)
    return Lines((top + bottom) / 2, slope), (top - bottom) / 2


def _steepest(upper: _Points, lower: _Points) -> Floats:
    """Return the largest slope of a line that stays above `lower` and then below `upper`."""
    steepest = np.full(len(upper.time), MAX_SLOPE)
    for time, value in zip(lower.time.T, lower.value.T, strict=True):
        run, rise = upper.time - time[:, None], upper.value - value[:, None]
        slopes = np.divide(rise, run, out=np.full_like(run, MAX_SLOPE), where=run > 0)
        steepest = np.minimum(steepest, slopes.min(axis=1))
    return steepest
