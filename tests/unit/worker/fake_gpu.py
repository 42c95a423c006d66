"""A fake compute stream on a test-controlled clock. It has the parts of `torch.cuda` in use, and no host
wait.
"""

from __future__ import annotations

from collections.abc import Callable


class Gpu:
    """`now_s` is the host's clock, and `busy_until_s` is when the stream finishes its queued work."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self.now_s = now_s
        self.busy_until_s = 0.0
        self.events = 0
        self.capturing = False

    def compute(self, seconds: float) -> None:
        self.busy_until_s = max(self.busy_until_s, self.now_s()) + seconds

    def wait_until(self, moment_s: float) -> None:
        """Make the stream wait for another one until `moment_s`."""
        self.busy_until_s = max(self.busy_until_s, moment_s)

    def Event(self, enable_timing: bool = False) -> Event:  # noqa: N802 - torch's name
        self.events += 1
        assert enable_timing
        return Event(self)

    def current_stream(self) -> Gpu:
        return self

    def is_current_stream_capturing(self) -> bool:
        return self.capturing


class Event:
    def __init__(self, gpu: Gpu) -> None:
        self._gpu = gpu
        self._passed_s = float("inf")

    def record(self, stream: Gpu) -> None:
        assert stream is self._gpu and not stream.capturing
        self._passed_s = max(stream.busy_until_s, stream.now_s())

    def query(self) -> bool:
        return self._passed_s <= self._gpu.now_s()

    def elapsed_time(self, end_event: Event) -> float:
        if not (self.query() and end_event.query()):
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return (end_event._passed_s - self._passed_s) * 1e3
