"""Measures by how much a rank's steps are delayed because they wait for its mirror."""

from __future__ import annotations

from statistics import median_low

MIRROR_DELAY_PERCENT = 5
WINDOW_STEPS, WINDOW_S = 8, 10.0  # a window ends when it has both


class DelayMeter:
    """Judges the median step of each window, so that a first snapshot or a short outage does not count.

    Attributes:
        percent: The wait relative to the rest of a step. It is 0 until that exceeds MIRROR_DELAY_PERCENT, and then
            changes only if it doubles, because each change is reported to the controller.
        bytes_per_s: The rate of sending in that window.
    """

    def __init__(self) -> None:
        self.percent = self.bytes_per_s = 0
        self._ratios: list[float] = []
        self._start: tuple[float, int, float] | None = None
        self._last_s = 0.0

    def restart(self) -> None:
        """Discard the current window, whose connection has ended."""
        self._start, self._ratios = None, []

    def add_step(self, now_s: float, waited_s: float, sent_bytes: int, sending_s: float) -> None:
        """Record a step whose wait has just ended. `sent_bytes` and `sending_s` are the connection's totals."""
        step_s, self._last_s = now_s - self._last_s, now_s
        if self._start is not None:
            self._ratios.append(waited_s / max(step_s - waited_s, 1e-6))
            start_s, start_bytes, start_sending_s = self._start
            if len(self._ratios) < WINDOW_STEPS or now_s - start_s < WINDOW_S:
                return
            percent = 100 * median_low(self._ratios)
            if percent > max(MIRROR_DELAY_PERCENT, 2 * self.percent):
                self.percent = round(percent)
                self.bytes_per_s = round((sent_bytes - start_bytes) / max(sending_s - start_sending_s, 1e-6))
        self._start, self._ratios = (now_s, sent_bytes, sending_s), []
