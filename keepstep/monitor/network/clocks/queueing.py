"""Keeps a pair's offset accurate while all of its paths are queued.

The max-margin line assumes equal delays in both directions, so a standing queue in one direction shifts it by
half the queueing delay. The margin the pair had without a queue and the offset that earlier windows predict
show which direction is still free. That direction then gives the offset alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from keepstep.monitor.network.clocks.fit import Floats, Lines, PairFits

TIMESTAMP_NOISE_NS = 100
# A margin that exceeds its floor by this much, plus a tenth of the floor, indicates a queue.
QUEUE_THRESHOLD_NS = 2_000
# After this many windows in a row with a delay in both directions, the delay counts as the new normal.
FLOOR_LIFETIME_WINDOWS = 450
_TYPICAL_ASYMMETRY = 0.1  # of the one-way delay


@dataclass(slots=True)
class PairHistory:
    """What earlier windows showed about a pair.

    Attributes:
        floor_ns: The margin without queueing.
        margins_ns: The latest margins.
        free_side: 1 or -1 if only the forward or only the reverse direction was free, otherwise 0.
        delayed_windows: Consecutive windows in which neither direction was free.
    """

    floor_ns: float | None = None
    margins_ns: tuple[float, ...] = ()
    free_side: int = 0
    delayed_windows: int = 0

    def record(self, margin_ns: float, free_side: int, queued: bool) -> None:
        self.free_side = free_side
        self.delayed_windows = self.delayed_windows + 1 if queued and not free_side else 0
        if margin_ns <= 0:
            return
        # A clock that changes its rate narrows the margin of one window, so the floor follows a median.
        self.margins_ns = (*self.margins_ns[-2:], margin_ns)
        typical_ns = sorted(self.margins_ns)[len(self.margins_ns) // 2]
        if self.floor_ns is None or len(self.margins_ns) < 3 or self.delayed_windows > FLOOR_LIFETIME_WINDOWS:
            self.floor_ns = min(self.margins_ns)
        else:
            self.floor_ns = min(self.floor_ns, typical_ns)


@dataclass(frozen=True, slots=True)
class PairOffsets:
    """The best line for each pair, its expected error, and how far the true offset may be from straight."""

    lines: Lines
    error_ns: Floats
    bend_ns: Floats


def choose_offsets(fits: PairFits, predicted: Lines, histories: Sequence[PairHistory]) -> PairOffsets:
    """Choose each pair's offset and update its history. `predicted` is NaN where there is no prediction."""
    known = np.array([np.nan if history.floor_ns is None else history.floor_ns for history in histories])
    floor = np.where(np.isnan(known), np.maximum(fits.margin, 0), known)
    excess, threshold = fits.margin - floor, QUEUE_THRESHOLD_NS + floor / 10
    queued = excess > threshold
    forward = Lines(fits.upper.value - floor, fits.upper.slope)
    reverse = Lines(fits.lower.value + floor, fits.lower.slope)

    # The prediction is moved into the range that the probes allow.
    has_prediction = ~np.isnan(predicted.value)
    held = Lines(np.minimum(np.maximum(predicted.value, reverse.value), forward.value), predicted.slope)
    # A queue that starts or ends within the window leaves free probes at one end only. They keep the margin small
    # but do not fix the slope. Such a queue shows as a gap between the directions at the centre.
    partly_queued = (forward.value - reverse.value) / 2 > threshold
    tolerance = np.where(queued, excess / 4, threshold)
    side = (forward.value - held.value < tolerance).astype(int) - (held.value - reverse.value < tolerance)
    earlier_side = [history.free_side for history in histories]
    side = np.where(has_prediction, (queued | partly_queued) * side, queued * earlier_side)
    symmetric = np.abs(fits.middle.value - predicted.value) < QUEUE_THRESHOLD_NS / 2
    holding = queued & has_prediction & ~symmetric
    lines = forward.where(side > 0, reverse.where(side < 0, held.where(holding, fits.middle)))

    surprise = np.where(has_prediction, np.abs(lines.value - predicted.value), excess)
    doubt = np.where(side != 0, QUEUE_THRESHOLD_NS + surprise, np.abs(excess))
    for history, *window in zip(histories, fits.margin.tolist(), side.tolist(), queued.tolist(), strict=True):
        history.record(*window)
    # A bend takes half its depth from the margin. A factor of 3 instead of 2 allows for gaps between probes.
    return PairOffsets(
        lines, TIMESTAMP_NOISE_NS + _TYPICAL_ASYMMETRY * floor + doubt, 3 * np.maximum(-excess, 0)
    )
