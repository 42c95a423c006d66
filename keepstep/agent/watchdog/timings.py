"""Reports the recent per-step compute time of this node's ranks, which the controller compares, and their overhead.

A window is 100 steps, or fewer when steps are slow.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from keepstep.agent.workers.pool import WorkerProcess
from keepstep.core.detection.stragglers import summarize_window
from keepstep.core.events import ComputeTimed, HealthSeen
from keepstep.core.overhead import OverheadTimed

INTERVAL_S, MAX_INTERVAL_S = 2.0, 60.0  # bounds of the report interval
WINDOW_S = 30.0
MIN_STEPS, MAX_STEPS = 20, 100


class TimingReporter:
    """Builds timing reports. `rank_of` returns a worker's rank, or None for a spare."""

    def __init__(self, node: str, rank_of: Callable[[int], int | None]) -> None:
        self.interval_s = INTERVAL_S
        self._node, self._rank_of = node, rank_of
        self._reported: dict[int, int] = {}  # worker -> steps
        self._reported_s = 0.0
        self._reported_overhead: dict[int, OverheadTimed] = {}  # worker -> totals

    def report(self, workers: Collection[WorkerProcess], now_s: float) -> HealthSeen | None:
        """Return a report, or None if the last one is too recent or no step has finished since."""
        if now_s < self._reported_s + self.interval_s:
            return None
        found = {w.number: one for w in workers if (one := self._timed(w)) is not None}
        steps = {number: one.steps for number, one in found.items()}
        overhead = self.take_overhead(workers)
        if steps == self._reported and overhead is None:
            return None
        self._reported, self._reported_s = steps, now_s
        return HealthSeen(node=self._node, timed=tuple(found.values()), overhead=overhead)

    def take_overhead(self, workers: Collection[WorkerProcess]) -> OverheadTimed | None:
        """Return the node's overhead since the last call, or None if no step has been measured since."""
        totals = {worker.number: worker.segment.overhead() for worker in workers}
        before, self._reported_overhead = self._reported_overhead, totals
        growth = (total - before.get(number, OverheadTimed()) for number, total in totals.items())
        ranks = [timed for timed in growth if timed.is_plausible]
        return OverheadTimed.of_concurrent(ranks) if ranks else None

    def _timed(self, worker: WorkerProcess) -> ComputeTimed | None:
        rank, sums = self._rank_of(worker.number), worker.segment.sums()
        if rank is None or sums.steps < MIN_STEPS:
            return None
        wanted = int(WINDOW_S * sums.steps / max(sums.steps_s, 1e-9))
        # Use at most half of a new worker's steps. Otherwise its window would only grow and never move on.
        times = worker.segment.computed_ns(min(MAX_STEPS, max(MIN_STEPS, min(wanted, sums.steps // 2))))
        if not any(times):
            return None  # GPU timings are not available yet
        median_ns, scatter_ns = summarize_window(times)
        return ComputeTimed(
            rank=rank,
            slot=worker.slot,
            steps=sums.steps,
            window=len(times),
            compute_s=median_ns / 1e9,
            scatter_s=scatter_ns / 1e9,
        )
