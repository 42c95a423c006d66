"""Virtual time: a deterministic queue of scheduled callbacks."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from functools import partial

Callback = Callable[[], None]


class EventQueue:
    """Callbacks ordered by time. Those with equal times run in insertion order."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._queue: list[tuple[float, int, Callback]] = []
        self._entries = 0

    def at(self, time_s: float, callback: Callback) -> None:
        self._entries += 1
        heapq.heappush(self._queue, (max(time_s, self.now_s), self._entries, callback))

    def at_each(self, schedule: Iterable[tuple[float, Callback]]) -> None:
        """Like calling `at` for each time and callback, but take each only when the one before it runs.

        The times must not decrease.
        """
        self._entries += 1
        entry, pending = self._entries, iter(schedule)

        def queue_next() -> None:
            if (due := next(pending, None)) is not None:
                callback: Callback = partial(run, due[1])
                heapq.heappush(self._queue, (max(due[0], self.now_s), entry, callback))

        def run(callback: Callback) -> None:
            queue_next()
            callback()

        queue_next()

    def after(self, delay_s: float, callback: Callback) -> None:
        self.at(self.now_s + delay_s, callback)

    def run_next(self) -> bool:
        """Run the earliest callback. Return False if the queue is empty."""
        if not self._queue:
            return False
        self.now_s, _, callback = heapq.heappop(self._queue)
        callback()
        return True


class DelayedChannel:
    """A FIFO channel from one sender to one receiver, with per-message delays."""

    __slots__ = ("_event_queue", "_last_s")

    def __init__(self, event_queue: EventQueue) -> None:
        self._event_queue = event_queue
        self._last_s = 0.0

    def send(self, delay_s: float, callback: Callback) -> None:
        self._last_s = max(self._last_s, self._event_queue.now_s + delay_s)
        self._event_queue.at(self._last_s, callback)
