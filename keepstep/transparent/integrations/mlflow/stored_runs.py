"""Recognizes what an MLflow run already has, when a process repeats the code of its predecessor."""

from __future__ import annotations

import collections
from typing import Any


class StoredRun:
    """A run as the predecessor has left it. Create it before this process first writes to the run.

    A metric's history can be long, and the other ranks wait. So it is only read if its latest point does not decide.

    Args:
        client: A `TrackingServiceClient`.
        committed_ms: The newest timestamp that was logged before the restored commit point.
    """

    def __init__(self, client: Any, run_id: str, committed_ms: int) -> None:
        run = client.get_run(run_id)
        self.status: str = run.info.status
        self.params = frozenset(run.data.params)
        self._client = client
        self._run_id = run_id
        self._committed_ms = committed_ms
        # Of each key: the newest point of the highest step.
        self._latest = {metric.key: metric for metric in run.data._metric_objs}
        self._histories: dict[str, dict[int, list[Any]]] = {}
        # By key and step. A script that gives no steps logs all its points at step 0.
        self._skipped: collections.Counter[tuple[str, int]] = collections.Counter()

    def has_arrived(self, metric: Any) -> bool:
        """Return whether the run has a point that was still queued at the commit point."""
        latest = self._latest.get(metric.key)
        if latest is None or (metric.step, metric.timestamp) > (latest.step, latest.timestamp):
            return False
        if (metric.step, metric.timestamp) == (latest.step, latest.timestamp):
            return True
        return any(point.timestamp == metric.timestamp for point in self._points(metric.key, metric.step))

    def take_repeat(self, key: str, step: int, value: Any, *, any_value: bool) -> bool:
        """Return whether the predecessor logged this point after the commit point. Each point counts once.

        Args:
            any_value: Whether the stored value may differ, as that of a timing does.
        """
        latest = self._latest.get(key)
        if latest is None or step > latest.step:
            return False
        if step == latest.step and latest.timestamp <= self._committed_ms:
            return False
        skipped = self._skipped[key, step]
        if not (any_value and step == latest.step and not skipped):
            later = [point for point in self._points(key, step) if point.timestamp > self._committed_ms]
            if skipped >= len(later) or not (any_value or later[skipped].value == float(value)):
                return False
        self._skipped[key, step] += 1
        return True

    def _points(self, key: str, step: int) -> list[Any]:
        if key not in self._histories:
            by_step = self._histories[key] = {}
            history = self._client.get_metric_history(self._run_id, key)
            for point in sorted(history, key=lambda point: point.timestamp):
                by_step.setdefault(point.step, []).append(point)
        return self._histories[key].get(step, [])
