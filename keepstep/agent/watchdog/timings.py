"""How long this node's ranks computed in their newest steps, read from their pages; the controller compares them.

A window is 100 steps, fewer where steps are so long that nobody would want to wait for a hundred.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from keepstep.agent.workers.pool import Worker
from keepstep.core.detection.stragglers import spread
from keepstep.core.events import ComputeTimed, HealthSeen

INTERVAL_S, LONGEST_S = 2.0, 60.0  # from one report to the next
WINDOW_S = 30.0
LEAST_STEPS, MOST_STEPS = 20, 100


class Timings:
    """`rank_of`: the rank that a worker plays, None for a spare."""

    def __init__(self, node: str, rank_of: Callable[[int], int | None]) -> None:
        self.interval_s = INTERVAL_S
        self._node, self._rank_of = node, rank_of
        self._told: dict[int, int] = {}  # worker -> steps
        self._told_s = 0.0

    def news(self, workers: Iterable[Worker], now_s: float) -> HealthSeen | None:
        """What there is to tell; None too soon after the last time, or when no step has ended since."""
        if now_s < self._told_s + self.interval_s:
            return None
        found = {w.number: one for w in workers if (one := self._timed(w)) is not None}
        steps = {number: one.steps for number, one in found.items()}
        if steps == self._told:
            return None
        self._told, self._told_s = steps, now_s
        return HealthSeen(node=self._node, timed=tuple(found.values()))

    def _timed(self, worker: Worker) -> ComputeTimed | None:
        rank, sums = self._rank_of(worker.number), worker.page.sums()
        if rank is None or sums.steps < LEAST_STEPS:
            return None
        wanted = int(WINDOW_S * sums.steps / max(sums.steps_s, 1e-9))
        # Half of a young worker's steps at most: else its window would grow with them, and never be a new one.
        times = worker.page.computed_ns(min(MOST_STEPS, max(LEAST_STEPS, min(wanted, sums.steps // 2))))
        if not any(times):
            return None  # a GPU has not told yet
        median_ns, scatter_ns = spread(times)
        return ComputeTimed(
            rank=rank,
            slot=worker.slot,
            steps=sums.steps,
            window=len(times),
            compute_s=median_ns / 1e9,
            scatter_s=scatter_ns / 1e9,
        )
