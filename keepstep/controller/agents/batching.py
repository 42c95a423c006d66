"""Merges simultaneous reports from many nodes into one event.

Without this, every step and every recovery of a job with thousands of nodes would cost thousands of state
machine events. Each agent's reports stay in order. Jobs with few agents are not batched.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from dataclasses import replace
from typing import Any, TypeGuard

from keepstep.core.actions import Persist
from keepstep.core.events import Event, NodeProgressed, NodeRecoveryPlanned, NodeResumed

FEW_AGENTS = 64
TOGETHER_S = 0.05
# The per-worker fields of each report type. Batching merges these.
_OF_WORKERS = {
    NodeProgressed: ("steps",),
    NodeResumed: ("steps",),
    NodeRecoveryPlanned: ("connected_s", "voted_s"),
}
_Report = NodeProgressed | NodeResumed | NodeRecoveryPlanned


def _likeness(report: _Report) -> Hashable:
    """Return a key that is equal for reports that can be merged."""
    if isinstance(report, NodeRecoveryPlanned):
        same = (report.target, report.course, report.reason, report.bit_exact, report.recomputed)
        return (NodeRecoveryPlanned, report.generation, *same)
    return (type(report), report.generation)


class _Joined:
    """Reports with the same key. Batches are flushed in the order of `sequence`."""

    def __init__(self, place: int, first: _Report) -> None:
        self.place = place
        self._first = first
        self._told: dict[str, dict[int, Any]] = {name: {} for name in _OF_WORKERS[type(first)]}
        self._published = 0

    def add(self, report: _Report) -> None:
        for name, of_workers in self._told.items():
            of_workers.update(getattr(report, name))
        if isinstance(report, NodeProgressed):
            self._published = max(self._published, report.published)

    def event(self) -> Event:
        values: dict[str, Any] = {**self._told}
        if isinstance(self._first, NodeProgressed):
            values["published"] = self._published
        return replace(self._first, **values)


class Joining:
    """Batches agent reports on their way to the controller's event queue. `agents()` returns the number of
    agents.
    """

    def __init__(self, events: asyncio.Queue[Event | Persist], agents: Callable[[], int]) -> None:
        self._events = events
        self._agents = agents
        self._joined: dict[Hashable, _Joined] = {}
        self._begun = 0
        self._said: dict[str, int] = {}  # node -> sequence of the batch with its latest report

    async def pass_on(self, event: Event) -> None:
        """Queue or batch an event. Blocks while the queue is full."""
        while not self.join(event):
            await self._let_go()
            if not self._can_join(event):
                await self._events.put(event)
                return

    def _can_join(self, event: Event) -> TypeGuard[_Report]:
        return (
            isinstance(event, (NodeProgressed, NodeResumed, NodeRecoveryPlanned))
            and self._agents() > FEW_AGENTS
        )

    def join(self, event: Event) -> bool:
        """Add a report to a batch. Return False if it cannot be added to the pending batches."""
        if not self._can_join(event):
            return False
        likeness = _likeness(event)
        joined = self._joined.get(likeness)
        if joined is not None and joined.place < self._said.get(event.node, 0):
            return False  # the node has a report in a later batch
        if joined is None:
            if not self._joined:
                asyncio.get_running_loop().call_later(TOGETHER_S, self._due)
            self._begun += 1
            joined = self._joined[likeness] = _Joined(self._begun, event)
        joined.add(event)
        self._said[event.node] = joined.place
        return True

    async def _let_go(self) -> None:
        while self._joined:
            await self._events.put(self._first())

    def _due(self) -> None:
        """Flush when the timer fires. If another event has flushed in the meantime, newer batches just leave
        early.
        """
        while self._joined:
            if self._events.full():
                asyncio.get_running_loop().call_later(TOGETHER_S, self._due)
                return
            self._events.put_nowait(self._first())

    def _first(self) -> Event:
        return self._joined.pop(next(iter(self._joined))).event()
