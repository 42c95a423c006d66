"""Detects steps of the system clock."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

_RESOLUTION_NS = 100


class StepDetector:
    """Watches the system clock minus the monotonic clock. NTP slews both alike, so only a step changes it.

    Args:
        wall_ns: Reads the system clock.
        max_drift: How fast the two clocks may diverge without a step, as a fraction.

    Attributes:
        steps: The number of steps found.
        stepped_s: The `now_s` of the check that found the last one.
    """

    def __init__(
        self,
        wall_ns: Callable[[], int],
        max_drift: float = 0.0,
        monotonic_ns: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self._wall_ns, self._monotonic_ns, self._max_drift = wall_ns, monotonic_ns, max_drift
        self._at_ns, self._low_ns, self._high_ns = self._read()
        self.steps = 0
        self.stepped_s = -math.inf

    def check(self, now_s: float) -> None:
        """Compare the clocks again."""
        at_ns, low_ns, high_ns = self._read()
        drift_ns = math.ceil((at_ns + high_ns - low_ns - self._at_ns) * self._max_drift)
        # Each reading is an interval that contains the difference, however long the process was preempted.
        common = max(low_ns, self._low_ns - drift_ns), min(high_ns, self._high_ns + drift_ns)
        if common[0] > common[1]:
            self.steps += 1
            self.stepped_s = now_s
            common = low_ns, high_ns
        self._at_ns, (self._low_ns, self._high_ns) = at_ns, common

    def _read(self) -> tuple[int, int, int]:
        before_ns, wall_ns, after_ns = self._monotonic_ns(), self._wall_ns(), self._monotonic_ns()
        return before_ns, wall_ns - after_ns - _RESOLUTION_NS, wall_ns - before_ns + _RESOLUTION_NS
