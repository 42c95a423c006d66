"""Measure work in executed lines of Python, which unlike time does not depend on the machine's load."""

from __future__ import annotations

import sys
import tracemalloc
from collections.abc import Callable
from types import FrameType
from typing import Any


class LineCounter:
    """Counts the lines of functions that this thread calls between `start` and `stop`."""

    def __init__(self) -> None:
        self.lines = 0
        self._previous = sys.gettrace()

    def start(self) -> None:
        sys.settrace(self._trace)

    def stop(self) -> None:
        sys.settrace(self._previous)

    def _trace(self, frame: FrameType, event: str, argument: object) -> Any:
        self.lines += event == "line"
        return self._trace


def lines_run(work: Callable[[], object]) -> int:
    counter = LineCounter()
    counter.start()
    try:
        work()
    finally:
        counter.stop()
    return counter.lines


class WorkCounter(LineCounter):
    """Also counts a line for every 100 bytes allocated, because one line can copy a whole container."""

    def start(self) -> None:
        tracemalloc.start()
        self._held_bytes = 0
        super().start()

    def stop(self) -> None:
        super().stop()
        tracemalloc.stop()

    def _trace(self, frame: FrameType, event: str, argument: object) -> Any:
        held_bytes, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()
        self.lines += max(0, peak_bytes - self._held_bytes) // 100
        self._held_bytes = held_bytes
        return super()._trace(frame, event, argument)


def work_done(work: Callable[[], object]) -> int:
    """Return the count of a `WorkCounter`, for comparing two sizes of a problem."""
    counter = WorkCounter()
    counter.start()
    try:
        work()
    finally:
        counter.stop()
    return counter.lines


class CallCounter:
    """Counts the calls that Python code makes on this thread within `with` blocks, of Python and C functions."""

    def __init__(self) -> None:
        self.calls = 0

    def __enter__(self) -> None:
        self._previous = sys.getprofile()
        sys.setprofile(self._count)

    def __exit__(self, *_: object) -> None:
        sys.setprofile(self._previous)

    def _count(self, frame: FrameType, event: str, argument: object) -> None:
        self.calls += event in ("call", "c_call")
