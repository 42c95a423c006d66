"""Measures by how much a rank's steps are delayed because they wait for its mirror, and whether the network is why."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, replace
from typing import Literal

from keepstep.core.overhead import MIRROR_WINDOW_S, MIRROR_WINDOW_STEPS, overhead_of

MIRROR_DELAY_PERCENT = 5
LASTING_WINDOWS = 4
# Round trips and a busy CPU would also delay a mirror on the rank's own node. They slow down empty requests as much
# as entries, so the network is blamed only if entries take several times as long.
MIN_ENTRY_TO_EMPTY_RATIO = 3
MIN_NETWORK_WAIT_S = 0.01  # per step


@dataclass(slots=True)
class MirrorTraffic:
    """Sums over acknowledged requests.

    Attributes:
        sending_s: The time in which any request was on its way.
        byte_seconds: Each entry's size times its duration.
        empty_s: The duration of the `empty_requests`, which have no body.
    """

    sent_bytes: int = 0
    sending_s: float = 0.0
    byte_seconds: float = 0.0
    empty_requests: int = 0
    empty_s: float = 0.0

    def add_request(self, size_bytes: int, duration_s: float) -> None:
        self.sent_bytes += size_bytes
        self.byte_seconds += size_bytes * duration_s
        if not size_bytes:
            self.empty_requests += 1
            self.empty_s += duration_s

    def bytes_per_s(self, since: MirrorTraffic) -> int:
        return round((self.sent_bytes - since.sent_bytes) / max(self.sending_s - since.sending_s, 1e-6))

    def lacks_bandwidth(self, since: MirrorTraffic) -> bool:
        entry_s = (self.byte_seconds - since.byte_seconds) / max(self.sent_bytes - since.sent_bytes, 1)
        empty_s = (self.empty_s - since.empty_s) / max(self.empty_requests - since.empty_requests, 1)
        return entry_s > MIN_ENTRY_TO_EMPTY_RATIO * empty_s


@dataclass(frozen=True, slots=True)
class MirrorDelay:
    """A measurement. The fields are those of `MirrorChanged`."""

    delay_percent: int = 0
    bytes_per_s: int = 0
    step_s: float = 0.0
    network: Literal["", "slow_at_first", "slow"] = ""


class DelayMeter:
    """Sums up windows of steps. A delay counts if several in a row have it, unlike a short congestion.

    Attributes:
        result: It changes only if a delay begins, doubles or ends, because each change is reported to the controller.
    """

    def __init__(self) -> None:
        self.result = MirrorDelay()
        self._windows: deque[MirrorDelay] = deque(maxlen=LASTING_WINDOWS)
        self._traffic: MirrorTraffic | None = None  # at the start of the current window
        self._start_s = 0.0
        self._steps = 0
        self._waited_s = 0.0

    def restart(self) -> None:
        """Discard the current window, whose connection has ended. The next step sends all bases, and is left out."""
        self._traffic = None

    def change_node(self, *, keeps_windows: bool) -> None:
        self.result = MirrorDelay()
        if not keeps_windows:
            self._windows.clear()

    def add_step(self, now_s: float, waited_s: float, traffic: MirrorTraffic) -> None:
        """Record a step whose wait has just ended. `traffic` is a copy of the connection's totals."""
        if (before := self._traffic) is not None:
            self._steps += 1
            self._waited_s += waited_s
            if self._steps < MIRROR_WINDOW_STEPS or now_s - self._start_s < MIRROR_WINDOW_S:
                return
            wait_s = self._waited_s / self._steps
            step_s = (now_s - self._start_s) / self._steps
            percent = 100 * overhead_of(added_s=wait_s, total_s=step_s)
            window = MirrorDelay(step_s=step_s)
            if percent > MIRROR_DELAY_PERCENT:
                is_slow = wait_s > MIN_NETWORK_WAIT_S and traffic.lacks_bandwidth(before)
                window = MirrorDelay(
                    round(percent), traffic.bytes_per_s(before), step_s, "slow" if is_slow else ""
                )
            self._add_window(window)
        self._traffic = traffic
        self._start_s = now_s
        self._steps = 0
        self._waited_s = 0.0

    def add_timeout(self, step_s: float, waited_s: float, traffic: MirrorTraffic) -> None:
        """Record a missed deadline, with the times per step. It counts as a window, since such a link completes none."""
        percent = math.ceil(100 * overhead_of(added_s=waited_s, total_s=step_s))
        self._add_window(MirrorDelay(percent, traffic.bytes_per_s(MirrorTraffic()), step_s, "slow"))

    def _add_window(self, window: MirrorDelay) -> None:
        windows = self._windows
        windows.append(window)
        is_slow = all(window.network for window in windows)
        if len(windows) < LASTING_WINDOWS:
            self.result = replace(windows[0], network="slow_at_first") if is_slow else MirrorDelay()
            return
        # An evaluation, a save or a recovery lengthens some windows.
        typical = sorted(windows, key=lambda window: window.step_s)[(LASTING_WINDOWS - 1) // 2]
        if all(window.delay_percent for window in windows):
            found = replace(typical, network="slow" if is_slow else "")
        else:
            found = MirrorDelay(step_s=typical.step_s)
        known = self.result
        if (
            not known.step_s
            or found.network != known.network
            or found.delay_percent > 2 * known.delay_percent
        ):
            self.result = found
