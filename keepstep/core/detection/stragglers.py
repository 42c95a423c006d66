"""Which rank computes more slowly than the others: medians of its own time in a step, compared across the job.

The time of a whole step tells nothing, since everybody waits for the slowest. What counts is a rank's time without
its waits: it is slow when it lies outside the others' scatter and its own, in two windows that share no step. Why it
is slow (its machine, its data, its stage in a pipeline) nobody can tell from here; the policy finds out by one move.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from keepstep.core.events import ComputeTimed, SignalSeen

SOURCE, KIND = "straggler", "slow_rank"
LEAST_RATIO = 1.03  # to the median of the others
LEAST_EXCESS_S = 0.002  # a step: less is the interpreter's affair, not the machine's
SCATTERS = 5.0  # outside the ranks' scatter
ERRORS = 3.0  # outside the error of its own median
WINDOWS = 2
STALE_S = 180.0  # what was told so long ago says nothing about now
# So long a look at the whole job is good for, at least, and for each of its ranks: looking at 16,384 takes 15 ms.
FLEET_S, FLEET_S_PER_RANK = 1.0, 0.0005
FEW = 32  # ranks: among so few, one's own time would blur what the others are like
MOST_PER_NODE = 1024


@dataclass(slots=True)
class _Slot:
    timed: ComputeTimed
    told_s: float
    judged: int  # steps at the end of the newest window that was judged
    slow: int = 0  # windows in a row


class Stragglers:
    """What every rank said of its newest steps. One report of a node in, its ranks' readings out."""

    def __init__(self) -> None:
        self._nodes: dict[str, dict[int, _Slot]] = {}
        self._looked_s = -math.inf
        self._times: list[float] = []  # of all ranks, then
        self._all = (0.0, 0.0)  # their median and scatter

    def compare(self, node: str, timed: Iterable[ComputeTimed], now_s: float) -> list[SignalSeen]:
        """A reading for each of these ranks, `warn` for a slow one; none while there is nobody to compare with."""
        before, found = self._nodes.get(node, {}), {}
        for one in [one for one in timed if one.compute_s > 0 and one.window > 0][:MOST_PER_NODE]:
            old = before.get(one.slot)
            if old is None or old.timed.rank != one.rank or one.steps < old.timed.steps:
                found[one.slot] = _Slot(one, now_s, judged=one.steps - one.window)
            else:
                found[one.slot] = _Slot(one, now_s, old.judged, old.slow)
        self._nodes[node] = found
        self._look_round(now_s)
        if len(self._times) < 2:
            return []
        return [self._reading(node, slot) for slot in found.values()]

    def _look_round(self, now_s: float) -> None:
        """What all ranks of the job took, in seconds."""
        good_for_s = max(FLEET_S, FLEET_S_PER_RANK * len(self._times))
        if now_s < self._looked_s + good_for_s and len(self._times) > FEW:
            return
        for node in [n for n, slots in self._nodes.items() if all(_stale(s, now_s) for s in slots.values())]:
            del self._nodes[node]
        self._looked_s = now_s
        self._times = [s.timed.compute_s for slots in self._nodes.values() for s in slots.values()]
        self._all = spread(self._times)

    def _reading(self, node: str, slot: _Slot) -> SignalSeen:
        timed, others = slot.timed, self._all
        if len(self._times) <= FEW:
            times = self._times.copy()
            times.remove(timed.compute_s)
            others = spread(times)
        if timed.steps >= slot.judged + timed.window:
            slot.judged = timed.steps
            slot.slow = slot.slow + 1 if _is_slow(timed, *others) else 0
        return SignalSeen(
            node=node,
            source=SOURCE,
            kind=KIND,
            severity="warn" if slot.slow >= WINDOWS else "info",
            slot=timed.slot,
            device=f"rank{timed.rank}",
            value=round(timed.compute_s / others[0], 3),
            detail=f"computes {timed.compute_s:.3g} s a step, the others {others[0]:.3g} s",
        )


def spread(times: Sequence[float]) -> tuple[float, float]:
    """Median and a robust standard deviation: 1.4826 median absolute deviations."""
    median = statistics.median(times)
    return median, 1.4826 * statistics.median(abs(one - median) for one in times)


def _stale(slot: _Slot, now_s: float) -> bool:
    return now_s >= slot.told_s + STALE_S


def _is_slow(timed: ComputeTimed, median_s: float, scatter_s: float) -> bool:
    # The standard error of a median of n values is 1.2533 sigma / sqrt(n).
    error_s = 1.2533 * timed.scatter_s / math.sqrt(timed.window)
    excess_s = timed.compute_s - median_s
    return excess_s > max(
        (LEAST_RATIO - 1) * median_s,
        LEAST_EXCESS_S,
        SCATTERS * scatter_s,
        ERRORS * error_s,
    )
