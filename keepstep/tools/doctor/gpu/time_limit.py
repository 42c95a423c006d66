"""The time limit of the GPU test, which a termination signal cuts short."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Callable, Iterator
from types import FrameType

POLL_S = 0.2
CLEANUP_S = 45.0  # for taking stacks, ending a job on all nodes and writing the archive
HURRIED_S = 3.0  # Slurm kills a cancelled job after 30 s by default
JOB_SHARE = 1 / 3  # so that a job that hangs leaves time for the others


class GpuTestStopped(Exception):  # noqa: N818  # an outcome rather than a bug
    """The time is up, or a signal has arrived."""


class GpuTestLimit:
    """Decides when the test must stop. Every long wait of the test goes through it."""

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s
        self.job_s = JOB_SHARE * limit_s
        self.signal: signal.Signals | None = None
        self._started_s = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started_s

    @property
    def is_stopped(self) -> bool:
        """Whether only the cleanup may still run."""
        return self.signal is not None or self.elapsed_s > self.limit_s - CLEANUP_S

    def check(self) -> None:
        """Raise GpuTestStopped if only the cleanup may still run."""
        if self.signal is not None:
            raise GpuTestStopped(f"the test was interrupted by {self.signal.name}")
        if self.is_stopped:
            raise GpuTestStopped(f"the test reached its time limit of {self.limit_s:.0f} s")

    def wait(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Return whether `condition` came true in time. Raises GpuTestStopped."""

        def checked() -> object:
            self.check()
            return condition()

        return poll(checked, timeout_s)

    def wait_in_cleanup(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Like `wait`, but a test that is stopped waits for at most `HURRIED_S` more, and does not raise."""
        poll(lambda: condition() or self.is_stopped, timeout_s)
        return poll(condition, HURRIED_S if self.is_stopped else 0.0)

    @contextlib.contextmanager
    def catching_signals(self) -> Iterator[None]:
        """Only note termination signals. An exception from a second one could interrupt the archive."""

        def note(number: int, frame: FrameType | None) -> None:
            self.signal = self.signal or signal.Signals(number)

        with contextlib.ExitStack() as handlers:
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                    handlers.callback(signal.signal, number, signal.signal(number, note))
            yield


def poll(condition: Callable[[], object], timeout_s: float, interval_s: float = POLL_S) -> bool:
    """Return whether `condition` came true in time."""
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline_s:
            return False
        time.sleep(interval_s)
    return True
