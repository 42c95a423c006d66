"""`DeviceWait`: a commit point's wait for its collectives and its GPU, which most of a capture may precede.

A GPU that is behind the host may still write elements, also in host memory. It changes no Python object and no
tensor's metadata. So the optimizers are surveyed and the heap is walked while it works, and elements are read later.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from keepstep.worker.process import overhead
from keepstep.worker.process.script_threads import other_threads_cpu_ns


class CaptureAbandoned(BaseException):
    """Unwinds a capture whose GPU will not become idle. An `Exception` would count as a failure of the capture."""


class DeviceWait:
    """The wait of one commit point. Use it on the training thread, without holding a lock that a recovery needs.

    Args:
        wait_idle: `Collectives.wait_idle`, which is called once.
        is_deferred: Whether the capture starts before the wait.

    Attributes:
        within_capture_ns: How long the capture has waited.
    """

    def __init__(self, wait_idle: Callable[[], bool], *, is_deferred: bool) -> None:
        self.is_deferred = is_deferred
        self.within_capture_ns = 0
        self._wait_idle = wait_idle
        self._is_idle: bool | None = None
        self._error: Exception | None = None
        self._thread_times_ns = other_threads_cpu_ns() if is_deferred else {}

    def finish(self) -> bool:
        """Wait unless that is done, and return the result of `wait_idle`. Its errors are raised for the script."""
        if self._error is not None:
            raise self._error
        if self._is_idle is None:
            self._is_idle = self._wait_idle()
        return self._is_idle

    def finish_within_capture(self) -> bool:
        """Wait unless that is done, and return whether another thread may have changed what was captured so far.

        Raises:
            CaptureAbandoned: If no tensor may be read. `finish` then gives the cause.
        """
        if self._is_idle:
            return False
        began_ns = time.monotonic_ns()
        try:
            with overhead.UNCOUNTED:
                self.finish()
        except Exception as error:
            self._error = error
        if not self._is_idle:
            raise CaptureAbandoned
        self.within_capture_ns = time.monotonic_ns() - began_ns
        return other_threads_cpu_ns() != self._thread_times_ns
