"""Detect stragglers by comparing each rank's median compute time with those of the other ranks.

Step time is of no use, because all ranks wait for the slowest, so waits are excluded. A rank is slow if it
exceeds both the spread across ranks and its own noise in two disjoint windows. Whether the cause is its
machine, its data or its pipeline stage is unknown here; the policy finds out by migrating it once.

Rank 0 often has more work, such as logging. So its signal also says if it is no slower than in its first steps.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from keepstep.core.events import ComputeTimed, SignalSeen
from keepstep.core.policy.rules import USUAL_FOR_RANK_0

SOURCE, KIND = "straggler", "slow_rank"
MIN_RATIO = 1.03  # relative to the median of the other ranks
# Fewer ranks than this cannot show how much healthy ones differ: the spread of a single other rank is zero.
# Their lag must therefore reach the ratio at which the built-in policy migrates a rank.
MIN_RANKS_FOR_SPREAD = 8
MIN_RATIO_WITHOUT_SPREAD = 1.10
MIN_EXCESS_S = 0.002  # per step; smaller differences are interpreter noise
MIN_DEVIATIONS = 5.0  # required excess, in standard deviations across ranks
MIN_STANDARD_ERRORS = 3.0  # required excess, in standard errors of its own median
MEDIAN_ERROR = 1.2533  # the standard error of a median of n values, in units of sigma / sqrt(n)
WINDOWS = 2
STALE_S = 180.0  # older reports are discarded
# How long job-wide statistics are cached: a minimum, and a time per rank. They take 15 ms for 16,384 ranks.
CACHE_S, CACHE_S_PER_RANK = 1.0, 0.0005
FEW_RANKS = 32  # with this few ranks, exclude a rank's own time from its baseline
MAX_RANKS_PER_NODE = 1024
MIN_SLOWDOWN = 1.10  # of rank 0, relative to what its first windows predict


@dataclass(slots=True)
class _Slot:
    timed: ComputeTimed
    reported_s: float
    judged: int  # step count at the end of the last evaluated window
    # Its ratios to the others in the last windows, or 1 where noise can explain the lag.
    ratios: tuple[float, ...] = (1.0,) * WINDOWS


@dataclass(slots=True)
class _ExtraWork:
    """Rank 0's largest lag behind the others in its first windows. It outlasts a change of worker."""

    windows: int = 0
    excess_s: float = 0.0
    ratio: float = 1.0
    exceeded: int = 0  # consecutive windows with a clearly larger lag

    def note_window(self, timed: ComputeTimed, median_s: float, scatter_s: float) -> None:
        if self.windows < WINDOWS:
            self.windows += 1
            self.excess_s = max(self.excess_s, timed.compute_s - median_s)
            self.ratio = max(self.ratio, timed.compute_s / median_s)
            return
        # The extra work may take a fixed time, or grow with the step.
        usual_s = max(median_s + self.excess_s, median_s * self.ratio)
        is_slower = timed.compute_s > MIN_SLOWDOWN * usual_s and _exceeds_noise(timed, usual_s, scatter_s)
        self.exceeded = self.exceeded + 1 if is_slower else 0


class Stragglers:
    """Tracks the recent compute time of every rank and turns each node's report into health signals."""

    def __init__(self) -> None:
        self._nodes: dict[str, dict[int, _Slot]] = {}
        self._refreshed_s = -math.inf
        self._times: list[float] = []  # of all ranks at `_refreshed_s`
        self._all = (0.0, 0.0)  # their median and spread
        self._extra_work = _ExtraWork()

    def compare(self, node: str, timed: Iterable[ComputeTimed], now_s: float) -> list[SignalSeen]:
        """Return one signal per rank, with severity "warn" if it is slow. Return none without ranks to
        compare.
        """
        before, found = self._nodes.get(node, {}), {}
        for one in [one for one in timed if one.compute_s > 0 and one.window > 0][:MAX_RANKS_PER_NODE]:
            old = before.get(one.slot)
            if old is None or old.timed.rank != one.rank or one.steps < old.timed.steps:
                found[one.slot] = _Slot(one, now_s, judged=one.steps - one.window)
            else:
                found[one.slot] = _Slot(one, now_s, old.judged, old.ratios)
        self._nodes[node] = found
        self._refresh(now_s)
        if len(self._times) < 2:
            return []
        return [self._reading(node, slot) for slot in found.values()]

    def _refresh(self, now_s: float) -> None:
        """Refresh the job-wide statistics if they are out of date."""
        good_for_s = max(CACHE_S, CACHE_S_PER_RANK * len(self._times))
        if now_s < self._refreshed_s + good_for_s and len(self._times) > FEW_RANKS:
            return
        for node in [n for n, slots in self._nodes.items() if all(_stale(s, now_s) for s in slots.values())]:
            del self._nodes[node]
        self._refreshed_s = now_s
        self._times = [s.timed.compute_s for slots in self._nodes.values() for s in slots.values()]
        self._all = spread(self._times)

    def _reading(self, node: str, slot: _Slot) -> SignalSeen:
        timed, others = slot.timed, self._all
        if len(self._times) <= FEW_RANKS:
            times = self._times.copy()
            times.remove(timed.compute_s)
            others = spread(times)
        ratio = timed.compute_s / others[0]
        if timed.steps >= slot.judged + timed.window:
            slot.judged = timed.steps
            slot.ratios = (*slot.ratios[1:], ratio if _exceeds_noise(timed, *others) else 1.0)
            if timed.rank == 0:
                self._extra_work.note_window(timed, *others)
        detail = f"compute time {timed.compute_s:.3g} s per step, other ranks {others[0]:.3g} s"
        # The verdict is that of the last full windows, but the ratio is current. A warning needs both.
        min_ratio = MIN_RATIO if len(self._times) >= MIN_RANKS_FOR_SPREAD else MIN_RATIO_WITHOUT_SPREAD
        is_slow = min(ratio, *slot.ratios) > min_ratio and timed.compute_s - others[0] > MIN_EXCESS_S
        if timed.rank == 0 and is_slow and self._extra_work.exceeded < WINDOWS:
            detail += f", {USUAL_FOR_RANK_0}"
        return SignalSeen(
            node=node,
            source=SOURCE,
            kind=KIND,
            severity="warn" if is_slow else "info",
            slot=timed.slot,
            device=f"rank{timed.rank}",
            value=round(ratio, 3),
            detail=detail,
        )


def spread(times: Sequence[float]) -> tuple[float, float]:
    """Return the median and a robust standard deviation (1.4826 times the median absolute deviation)."""
    median = statistics.median(times)
    return median, 1.4826 * statistics.median(abs(one - median) for one in times)


def summarize_window(times: Sequence[float]) -> tuple[float, float]:
    """Return the median of one rank's times, and a standard deviation from which its standard error follows.

    If about half of the steps are cheap, the median jumps between cheap and costly ones, although the median absolute
    deviation is small. The result therefore also covers the median's distribution-free lower confidence bound.
    """
    median, scatter = spread(times)
    root = math.sqrt(len(times))
    lower = sorted(times)[max(0, int((len(times) - MIN_STANDARD_ERRORS * root) / 2))]
    return median, max(scatter, (median - lower) * root / (MIN_STANDARD_ERRORS * MEDIAN_ERROR))


def _stale(slot: _Slot, now_s: float) -> bool:
    return now_s >= slot.reported_s + STALE_S


def _exceeds_noise(timed: ComputeTimed, median_s: float, scatter_s: float) -> bool:
    error_s = MEDIAN_ERROR * timed.scatter_s / math.sqrt(timed.window)
    excess_s = timed.compute_s - median_s
    return excess_s > max(MIN_EXCESS_S, MIN_DEVIATIONS * scatter_s, MIN_STANDARD_ERRORS * error_s)
