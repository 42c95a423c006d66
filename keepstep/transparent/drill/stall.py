"""Measures for how long one drill keeps its rank from training."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

from keepstep.core import drill_budget
from keepstep.worker.process import overhead
from keepstep.worker.process.counters import COUNTERS
from keepstep.worker.process.timers.table import script_timers


class StallLimitError(Exception):
    """The drill has used up its time."""


class StallClock:
    """The stall of one drill, over all its requests. Any thread may use it.

    The status shows the same sections. Its meter reads them some steps later, which is too late to end a copy.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open_sections = 0
        self._opened_s = 0.0
        self._closed_s = 0.0
        # The other ranks probably have this one's watchdogs, and cannot know that a drill delays them.
        self._allowed_by_script_s = script_timers.slack_s / 2

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Count the block's time. Blocks that overlap count once."""
        with self._lock:
            if not self._open_sections:
                self._opened_s = time.monotonic()
            self._open_sections += 1
        try:
            with overhead.DRILL:
                yield
        finally:
            with self._lock:
                self._open_sections -= 1
                if not self._open_sections:
                    self._count(time.monotonic() - self._opened_s)

    def add(self, seconds: float) -> None:
        """Count time that was lost outside the blocks. A negative value corrects an earlier one."""
        with self._lock:
            self._count(seconds)

    def _count(self, seconds: float) -> None:
        self._closed_s += seconds
        COUNTERS.drill_s += seconds

    @property
    def spent_s(self) -> float:
        """The stall so far."""
        with self._lock:
            return self._closed_s + (time.monotonic() - self._opened_s if self._open_sections else 0.0)

    @property
    def left_s(self) -> float:
        """The time until the rank must stop serving the drill."""
        return max(0.0, min(drill_budget.STOP_AT_S, self._allowed_by_script_s) - self.spent_s)

    def check(self) -> None:
        """Raise StallLimitError if no time is left."""
        if not self.left_s:
            raise StallLimitError(f"was stopped when the job had stalled for {self.spent_s:.0f} s")
