"""The work queue of one transfer, shared by its per-source threads.

Every stripe is either queued for a source, in flight, or received. An idle source steals work from the
longest queue, so a slow or late source does not delay the transfer.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence

from keepstep.worker.transfer.planner import Stripe, replan

MAX_CORRUPT_CHUNKS = 3  # a source is dropped after this many wrong checksums


class StripeQueue:
    """Thread-safe queues of stripes, one per source. `on_arrival` is called after each received stripe.

    The transfer is over when all stripes are received, no source is left, or `stop` is called.
    """

    def __init__(
        self,
        stripes: Sequence[Stripe],
        sources: Sequence[int],
        on_arrival: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_arrival = on_arrival
        self._changed = threading.Condition()
        self._queues: dict[int, deque[Stripe]] = {source: deque() for source in sources}
        self._in_flight: dict[int, list[Stripe]] = {source: [] for source in sources}
        self._corrupt_counts = dict.fromkeys(sources, 0)
        self._left = len(stripes)
        self._stopped = False
        self.received_bytes = dict.fromkeys(sources, 0)
        self.failures: dict[int, str] = {}
        self.replanned = 0
        for stripe in stripes:
            self._queues[stripe.source].append(stripe)

    @property
    def complete(self) -> bool:
        """Whether all stripes have been received."""
        return self._left == 0

    @property
    def over(self) -> bool:
        """Whether the transfer has ended, successfully or not."""
        return self._stopped or self._left == 0 or not self._queues

    def wait(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for the transfer to end, and return whether it has."""
        with self._changed:
            return self._changed.wait_for(lambda: self.over, timeout=timeout_s)

    def stop(self) -> None:
        """Stop handing out stripes."""
        with self._changed:
            self._stopped = True
            self._changed.notify_all()

    def take(self, source: int, *, wait: bool) -> Stripe | None:
        """Return the next stripe for `source`, or None if the transfer is over or none is queued and not
        `wait`.
        """
        with self._changed:
            while not self.over and source in self._queues:
                stripe = self._pop(source)
                if stripe is not None:
                    self._in_flight[source].append(stripe)
                    return stripe
                if not wait:
                    return None
                self._changed.wait()
            return None

    def mark_received(self, source: int, stripe: Stripe) -> None:
        """Record that the stripe is in place and verified."""
        with self._changed:
            self._in_flight[source].remove(stripe)
            self.received_bytes[source] += stripe.length
            self._left -= 1
            if self._left == 0:
                self._changed.notify_all()
        self._on_arrival()

    def mark_corrupt(self, source: int, stripe: Stripe) -> bool:
        """Requeue a stripe that had a wrong checksum. Return False if `source` should be dropped."""
        with self._changed:
            self._in_flight[source].remove(stripe)
            self._corrupt_counts[source] += 1
            others = [other for other in self._queues if other != source]
            self._queues[others[0] if others else source].appendleft(stripe)
            self._changed.notify_all()
            return self._corrupt_counts[source] < MAX_CORRUPT_CHUNKS

    def drop_source(self, source: int, reason: str) -> None:
        """Drop a source and reassign its outstanding stripes. Does nothing after `stop`."""
        with self._changed:
            if source not in self._queues or self._stopped:
                return
            outstanding = [*self._in_flight.pop(source), *self._queues.pop(source)]
            self.failures[source] = reason
            if outstanding and self._queues:
                queued = [
                    Stripe(other, stripe.piece, stripe.offset, stripe.length)
                    for other, queue in self._queues.items()
                    for stripe in queue
                ]
                for queue in self._queues.values():
                    queue.clear()
                for stripe in replan(queued + outstanding, list(self._queues)):
                    self._queues[stripe.source].append(stripe)
                self.replanned += len(outstanding)
            self._changed.notify_all()

    def _pop(self, source: int) -> Stripe | None:
        if self._queues[source]:
            return self._queues[source].popleft()
        longest = max(self._queues.values(), key=len)
        return longest.pop() if longest else None
