"""Where the agent meets what watches its machine's health: it is given, and carried to the controller.

In a fleet of thousands, tens of thousands of sensors are read each second, and nearly all of them say what they said
before. News goes out at once, the rest as seldom as the controller asks.
"""

from __future__ import annotations

import math
import random
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Protocol

from keepstep.core.events import HealthSeen, SignalSeen

# In how many of its reports of steps a node repeats a reading that is no news.
REPEATED_ONCE_IN = 60
SELDOM_S = 2.0  # from one report of steps to the next: 400 nodes
MOVED_PART = 0.05  # of a reading's limit, else of what it was: by more than that it is another one
MAX_READINGS = 1024


class HealthWatch(Protocol):
    """Reads the machine until cancelled; `keepstep.monitor.runner` is one."""

    async def run(self, send: Callable[[HealthSeen], None]) -> None: ...


async def watch_health(watch: HealthWatch | None, send: Callable[[HealthSeen], None]) -> None:
    """Pass on what is seen; where nothing watches, there is nothing to do."""
    if watch is not None:
        await watch.run(send)


class News:
    """Passes readings on to `send`: each that is news, and each other once in `interval_s`.

    `judged_above`: kind -> the value beyond which the job's policy wants to hear each reading.
    """

    def __init__(self, send: Callable[[HealthSeen], None]) -> None:
        self.interval_s = 0.0
        self.judged_above: Mapping[str, float] = {}
        self._send = send
        self._told: OrderedDict[tuple[str, str, str, int | None], tuple[SignalSeen, float]] = OrderedDict()
        self._offset = random.random()  # nodes that started together shall not repeat themselves together

    def keep_pace(self, progress_s: float) -> None:
        """A large cluster wants to hear of each node less often; a smaller one hears everything."""
        self.interval_s = REPEATED_ONCE_IN * progress_s if progress_s > SELDOM_S else 0.0

    def pass_on(self, seen: HealthSeen) -> None:
        now_s = time.monotonic()
        signals = tuple([signal for signal in seen.signals if self._is_due(signal, now_s)])
        if signals or seen.timed:
            self._send(replace(seen, signals=signals))

    def _is_due(self, signal: SignalSeen, now_s: float) -> bool:
        key = (signal.source, signal.kind, signal.device, signal.slot)
        before, told_s = self._told.pop(key, (None, 0.0))
        if (
            self.interval_s
            and before is not None
            and self._turn(told_s) == self._turn(now_s)
            and not self._is_news(before, signal)
        ):
            self._told[key] = before, told_s
            return False
        self._told[key] = signal, now_s
        if len(self._told) > MAX_READINGS:
            self._told.popitem(last=False)
        return True

    def _turn(self, at_s: float) -> int:
        return int(at_s / self.interval_s + self._offset)

    def _is_news(self, before: SignalSeen, now: SignalSeen) -> bool:
        """An event, a reading that is not fine or was not, a counter that has risen, a value that has moved."""
        if now.code is not None or now.value is None or before.value is None:
            return True
        if (before.severity, now.severity) != ("info", "info") or before.whose != now.whose:
            return True
        if now.value > self.judged_above.get(now.kind, math.inf):
            return True
        if now.counter:
            return now.value != before.value
        return abs(now.value - before.value) > MOVED_PART * abs(now.limit or before.value)
