"""Forwards hardware health readings to the controller.

A large fleet reads tens of thousands of sensors per second, and nearly all readings are unchanged. Changes
are sent immediately. Other readings are repeated at an interval that the controller determines.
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

# An unchanged reading is repeated once per this many progress reports.
REPEAT_EVERY_REPORTS = 60
FILTER_ABOVE_S = 2.0  # filter only above this progress interval (400 nodes)
CHANGE_FRACTION = 0.05  # a change counts if it exceeds this fraction of the limit, or else of the last value
MAX_READINGS = 1024


class HealthWatch(Protocol):
    """Reads the machine's health until cancelled. Implemented in `keepstep.monitor.runner`."""

    async def run(self, send: Callable[[HealthSeen], None]) -> None: ...

    def use_gpus(self, names: tuple[str, ...]) -> None: ...


async def watch_health(watch: HealthWatch | None, send: Callable[[HealthSeen], None]) -> None:
    """Run the health monitor, if there is one, and pass its readings to `send`."""
    if watch is not None:
        await watch.run(send)


class HealthFilter:
    """Passes changed readings to `send` immediately and unchanged ones once per `interval_s`.

    `judged_above` maps a kind of reading to the value above which the job's policy needs every reading.
    """

    def __init__(self, send: Callable[[HealthSeen], None]) -> None:
        self.interval_s = 0.0
        self.judged_above: Mapping[str, float] = {}
        self._send = send
        self._sent: OrderedDict[tuple[str, str, str, int | None], tuple[SignalSeen, float]] = OrderedDict()
        self._offset = random.random()  # spreads out the repeats of nodes that started together

    def set_progress_interval(self, progress_s: float) -> None:
        """Set the repeat interval from the progress interval. Small clusters send every reading."""
        self.interval_s = REPEAT_EVERY_REPORTS * progress_s if progress_s > FILTER_ABOVE_S else 0.0

    def submit(self, seen: HealthSeen) -> None:
        now_s = time.monotonic()
        signals = tuple([signal for signal in seen.signals if self._is_due(signal, now_s)])
        if signals or seen.timed:
            self._send(replace(seen, signals=signals))

    def _is_due(self, signal: SignalSeen, now_s: float) -> bool:
        key = (signal.source, signal.kind, signal.device, signal.slot)
        before, sent_s = self._sent.pop(key, (None, 0.0))
        if (
            self.interval_s
            and before is not None
            and self._period(sent_s) == self._period(now_s)
            and not self._has_changed(before, signal)
        ):
            self._sent[key] = before, sent_s
            return False
        self._sent[key] = signal, now_s
        if len(self._sent) > MAX_READINGS:
            self._sent.popitem(last=False)
        return True

    def _period(self, at_s: float) -> int:
        return int(at_s / self.interval_s + self._offset)

    def _has_changed(self, before: SignalSeen, now: SignalSeen) -> bool:
        """Return True for an event, a current or previous warning, a changed counter or a significant change."""
        if now.code is not None or now.value is None or before.value is None:
            return True
        if (before.severity, now.severity) != ("info", "info") or before.whose != now.whose:
            return True
        if now.value > self.judged_above.get(now.kind, math.inf):
            return True
        if now.counter:
            return now.value != before.value
        return abs(now.value - before.value) > CHANGE_FRACTION * abs(now.limit or before.value)
