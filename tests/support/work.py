"""Measure work in executed lines of Python, which unlike time does not depend on the machine's load."""

from __future__ import annotations

import sys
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
