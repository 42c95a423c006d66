"""Joins what many nodes report at the same moment into one event: else each step of thousands of them, and each
return from a recovery, is as many events for the machine.

Nothing that the same agent said later overtakes what it said before. Few agents' reports pass on at once.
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
# What is told of each worker; in the rest such reports are alike.
_OF_WORKERS = {
    NodeProgressed: ("steps",),
    NodeResumed: ("steps",),
    NodeRecoveryPlanned: ("connected_s", "voted_s"),
}
_Report = NodeProgressed | NodeResumed | NodeRecoveryPlanned


def _likeness(report: _Report) -> Hashable:
    """Equal for reports that may be joined."""
    if isinstance(report, NodeRecoveryPlanned):
        same = (report.target, report.course, report.reason, report.bit_exact, report.recomputed)
        return (NodeRecoveryPlanned, report.generation, *same)
    return (type(report), report.generation)


class _Joined:
    """Reports that are alike. `place`: counts up, what was begun first is passed on first."""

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
    """Stands between the agents and the controller's queue of events. `agents`: how many there are now."""

    def __init__(self, events: asyncio.Queue[Event | Persist], agents: Callable[[], int]) -> None:
        self._events = events
        self._agents = agents
        self._joined: dict[Hashable, _Joined] = {}
        self._begun = 0
        self._said: dict[str, int] = {}  # node -> the place of its newest report

    async def pass_on(self, event: Event) -> None:
        """Queue an event; waits while the queue is full."""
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
        """Keep a report until it is passed on with others; False when it cannot be joined to what is there."""
        if not self._can_join(event):
            return False
        likeness = _likeness(event)
        joined = self._joined.get(likeness)
        if joined is not None and joined.place < self._said.get(event.node, 0):
            return False  # its node has said something else since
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
        """After TOGETHER_S, unless another event took the reports along; then for the next ones it is early, at worst."""
        while self._joined:
            if self._events.full():
                asyncio.get_running_loop().call_later(TOGETHER_S, self._due)
                return
            self._events.put_nowait(self._first())

    def _first(self) -> Event:
        return self._joined.pop(next(iter(self._joined))).event()
