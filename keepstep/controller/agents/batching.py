"""Merges simultaneous reports from many nodes into one event.

Without this, every step and every recovery of a job with thousands of nodes would cost thousands of state
machine events. Each agent's reports stay in order. Jobs with few agents are not batched.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any, TypeGuard

from keepstep.core.actions import Persist
from keepstep.core.events import Event, NodeProgressed, NodeRecoveryPlanned, NodeResumed

BATCHING_THRESHOLD = 64
BATCH_WINDOW_S = 0.05
# The per-worker fields of each report type. Batching merges these.
_PER_WORKER_FIELDS = {
    NodeProgressed: ("steps",),
    NodeResumed: ("steps", "comparisons"),
    NodeRecoveryPlanned: ("connected_s", "voted_s"),
}
_Report = NodeProgressed | NodeResumed | NodeRecoveryPlanned


def _batch_key(report: _Report) -> tuple[object, ...]:
    """Return a key that is equal for reports that can be merged."""
    if isinstance(report, NodeRecoveryPlanned):
        same = (report.target, report.course, report.reason, report.bit_exact, report.recomputed)
        return (NodeRecoveryPlanned, report.generation, *same)
    return (type(report), report.generation)


class _Batch:
    """Reports with the same key. Batches are flushed in the order of `sequence`."""

    def __init__(self, sequence: int, first: _Report) -> None:
        self.sequence = sequence
        self._first = first
        self._fields: dict[str, dict[int, Any]] = {name: {} for name in _PER_WORKER_FIELDS[type(first)]}
        self._published = 0

    def add(self, report: _Report) -> None:
        for name, per_worker in self._fields.items():
            per_worker.update(getattr(report, name))
        if isinstance(report, NodeProgressed):
            self._published = max(self._published, report.published)

    def event(self) -> Event:
        values: dict[str, Any] = {**self._fields}
        if isinstance(self._first, NodeProgressed):
            values["published"] = self._published
        return replace(self._first, **values)


class ReportBatcher:
    """Batches agent reports on their way to the controller's event queue. `agents()` returns the number of
    agents.
    """

    def __init__(self, events: asyncio.Queue[Event | Persist], agents: Callable[[], int]) -> None:
        self._events = events
        self._agents = agents
        self._batches: dict[tuple[object, ...], _Batch] = {}
        self._last_sequence = 0
        self._latest_by_node: dict[str, int] = {}  # node -> sequence of the batch with its latest report

    async def submit(self, event: Event) -> None:
        """Queue or batch an event. Blocks while the queue is full."""
        while not self._add(event):
            await self._flush()
            if not self._can_batch(event):
                await self._events.put(event)
                return

    def _can_batch(self, event: Event) -> TypeGuard[_Report]:
        return (
            isinstance(event, (NodeProgressed, NodeResumed, NodeRecoveryPlanned))
            and self._agents() > BATCHING_THRESHOLD
        )

    def _add(self, event: Event) -> bool:
        """Add a report to a batch. Return False if it cannot be added to the pending batches."""
        if not self._can_batch(event):
            return False
        key = _batch_key(event)
        batch = self._batches.get(key)
        if batch is not None and batch.sequence < self._latest_by_node.get(event.node, 0):
            return False  # the node has a report in a later batch
        if batch is None:
            if not self._batches:
                asyncio.get_running_loop().call_later(BATCH_WINDOW_S, self._on_timer)
            self._last_sequence += 1
            batch = self._batches[key] = _Batch(self._last_sequence, event)
        batch.add(event)
        self._latest_by_node[event.node] = batch.sequence
        return True

    async def _flush(self) -> None:
        while self._batches:
            await self._events.put(self._first())

    def _on_timer(self) -> None:
        """Flush when the timer fires. If another event has flushed in the meantime, newer batches just leave
        early.
        """
        while self._batches:
            if self._events.full():
                asyncio.get_running_loop().call_later(BATCH_WINDOW_S, self._on_timer)
                return
            self._events.put_nowait(self._first())

    def _first(self) -> Event:
        return self._batches.pop(next(iter(self._batches))).event()
