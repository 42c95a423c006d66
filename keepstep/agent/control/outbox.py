"""Buffers for events on their way to the controller.

`Outbox` is a bounded queue. A new progress report is merged with the pending one. When the queue is full it
drops the progress report first, then the oldest informational event. Exits and failure reports are never
dropped.

`ResendBuffer` covers events that were in flight when the connection broke. There is no way to know which were
lost, so it keeps the latest event of each type per worker. These are resent in their original order, and the
controller may receive duplicates.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict
from dataclasses import replace

from keepstep.core.events import (
    Event,
    FingerprintTaken,
    HealthSeen,
    NodeProgressed,
    ReachabilityChanged,
    RecoveryPlanned,
    ReplicaChecked,
    Resumed,
    StateReceived,
    WorkerExited,
)
from keepstep.core.job.batching import batch_key, merge_events
from keepstep.core.message import ExitReason, GenerationEvent, ResentEvent, resend_key
from keepstep.wire.messages import Answer

LIMIT = 10_000
BATCH_WINDOW_S = 0.005  # batching window: the ranks of a node recover from a failure together
_MAX_EXIT_REASONS = 64  # kept for resending after their workers have exited
_INFORMATIONAL = (
    HealthSeen,
    Answer,
    FingerprintTaken,
    ReachabilityChanged,
    ReplicaChecked,
    Resumed,
    StateReceived,
    RecoveryPlanned,
)


class Outbox:
    """A bounded FIFO queue of events. `dropped` counts the events discarded on overflow."""

    def __init__(self, limit: int = LIMIT) -> None:
        self.dropped = 0
        self._limit = limit
        self._events: OrderedDict[int, Event | Answer] = OrderedDict()
        self._progress: int | None = None  # ticket of the pending progress report
        self._next = 0
        self._filled = asyncio.Event()

    def __len__(self) -> int:
        return len(self._events)

    def put(self, event: Event | Answer) -> None:
        if isinstance(event, NodeProgressed):
            event = self._merge_progress(event)
            self._progress = self._next
        self._events[self._next] = event
        self._next += 1
        if len(self._events) > self._limit:
            self._make_room()
        self._filled.set()

    def exits(self) -> set[int]:
        """Return the workers whose exit is still queued."""
        return {event.worker for event in self._events.values() if isinstance(event, WorkerExited)}

    async def first(self) -> tuple[int, Event | Answer]:
        """Wait for the oldest event and return it with its ticket. It stays queued until `done(ticket)`."""
        while not self._events:
            self._filled.clear()
            await self._filled.wait()
        return next(iter(self._events.items()))

    async def next(self, node: str, others_s: float = BATCH_WINDOW_S) -> tuple[list[int], Event | Answer]:
        """Return the oldest event, batched with the matching events of other workers that follow it.

        Waits up to `others_s` seconds for more matching events, but not while a different event is queued.
        """
        ticket, event = await self.first()
        kind = batch_key(event)
        if kind is None:
            return [ticket], event
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(others_s):
                while all(batch_key(other) == kind for other in self._events.values()):
                    self._filled.clear()
                    await self._filled.wait()
        tickets: list[int] = []
        events: list[Event] = []
        for ticket, event in self._events.items():
            if isinstance(event, Answer) or batch_key(event) != kind:
                break
            tickets.append(ticket)
            events.append(event)
        return tickets, merge_events(node, events)

    def done(self, *tickets: int) -> None:
        """Remove events that have been sent."""
        for ticket in tickets:
            self._forget(ticket)

    def _merge_progress(self, event: NodeProgressed) -> NodeProgressed:
        """Merge the pending progress report into the new one."""
        if self._progress is None:
            return event
        older = self._events[self._progress]
        assert isinstance(older, NodeProgressed)
        self._forget(self._progress)
        if older.generation != event.generation:
            return event
        return replace(event, steps={**older.steps, **event.steps})

    def _make_room(self) -> None:
        victim = self._progress
        if victim is None:
            victim = next(
                (ticket for ticket, event in self._events.items() if isinstance(event, _INFORMATIONAL)), None
            )
        if victim is not None:
            self._forget(victim)
            self.dropped += 1

    def _forget(self, ticket: int | None) -> None:
        event = None if ticket is None else self._events.pop(ticket, None)
        if isinstance(event, NodeProgressed) and self._progress == ticket:
            self._progress = None


class ResendBuffer:
    """Keeps the latest event of each type per worker, for resending after a reconnect."""

    def __init__(self) -> None:
        self._events: OrderedDict[tuple[int, type, str], Event] = OrderedDict()

    def record(self, event: Event) -> None:
        """Keep a worker's event if it is of a type that must not be lost."""
        if isinstance(event, ResentEvent):
            key = (event.worker, *resend_key(event))
            self._events[key] = event
            self._events.move_to_end(key)

    def pending(self, generation: int | None) -> list[Event]:
        """Return the events to resend, oldest first, skipping those of other generations."""
        return [
            event
            for event in self._events.values()
            if not isinstance(event, GenerationEvent) or event.generation == generation
        ]

    def ended(self, worker: int) -> None:
        """Drop the events of an exited worker, except those that explain its exit."""
        for key in [key for key in self._events if key[0] == worker]:
            if not issubclass(key[1], ExitReason):
                del self._events[key]
        for key in [key for key in self._events if issubclass(key[1], ExitReason)][:-_MAX_EXIT_REASONS]:
            del self._events[key]
