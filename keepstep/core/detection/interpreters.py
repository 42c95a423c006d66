"""Measure how long a worker has been blocked in native code that holds the GIL.

A kernel launch on a full queue does that, and spins, so CPU time proves nothing. A compiler or a serializer may hold
the GIL for as long, but it touches new memory, does I/O or has busy child processes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from keepstep.core.detection.hangs import HangConfig

MIN_PAGE_FAULTS = 16  # few, because one may bring a huge page
MIN_CHILDREN_SHARE = 0.05  # of one core
_RUNNING_OR_ASLEEP = ("R", "S")


@dataclass(frozen=True, slots=True, kw_only=True)
class InterpreterSample:
    """The cumulative counters of a worker whose heartbeat thread is late. `state` is from /proc/PID/stat."""

    time_s: float
    heartbeat_ns: int
    state: str
    page_faults: int
    io_bytes: int
    children_cpu_s: float


class BlockedInterpreters:
    """Follows the workers of one node."""

    def __init__(self) -> None:
        self._latest: Mapping[int, InterpreterSample] = {}
        self._blocked_s: dict[int, float] = {}

    def step(self, samples: Mapping[int, InterpreterSample]) -> dict[int, float]:
        """Return how long each blocked worker has shown no sign of work. Both mappings are by worker."""
        self._blocked_s = {
            worker: self._blocked_s.get(worker, 0.0) + _idle_s(before, sample)
            for worker, sample in samples.items()
            if (before := self._latest.get(worker)) is not None and _stayed_blocked(before, sample)
        }
        self._latest = samples
        return self._blocked_s


def _idle_s(before: InterpreterSample, after: InterpreterSample) -> float:
    """Return the time between two samples, or 0 if child processes were busy.

    They only pause the clock, because a tracker's service runs now and then whatever its parent does.
    """
    elapsed_s = after.time_s - before.time_s
    is_busy = after.children_cpu_s - before.children_cpu_s >= MIN_CHILDREN_SHARE * elapsed_s
    return 0.0 if is_busy else elapsed_s


def _stayed_blocked(before: InterpreterSample, after: InterpreterSample) -> bool:
    return (
        after.heartbeat_ns == before.heartbeat_ns
        and after.state in _RUNNING_OR_ASLEEP
        and after.page_faults - before.page_faults < MIN_PAGE_FAULTS
        and after.io_bytes - before.io_bytes < HangConfig().min_io_bytes
    )
