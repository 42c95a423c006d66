"""Event loop and garbage collector tuning for controllers with thousands of agents.

A wakeup costs about as much as handling a short message, so a busy loop sleeps briefly and handles several
messages per wakeup. A quiet loop still wakes immediately.

A full garbage collection can pause a large controller for hundreds of milliseconds, during which it cannot
react to failures. Objects that survive one are therefore frozen (`gc.freeze`) and only rarely scanned again.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import selectors
import time
from collections.abc import Generator, Mapping
from typing import Any

from keepstep.system.event_loop import DaemonLoop

BUSY_PER_S = 1000  # ready sockets per second
PAUSE_S = 0.01  # maximum latency added while busy
RATE_WINDOW_S = 0.1


class BatchingSelector(selectors.DefaultSelector):
    """A selector that sleeps briefly before it polls while the rate of ready sockets is high."""

    def __init__(self) -> None:
        super().__init__()
        self._busy = False
        self._found, self._since_s = 0, time.monotonic()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Poll like the base class, up to `PAUSE_S` later but never after `timeout` seconds."""
        if self._busy and (timeout is None or timeout > 0):
            pause_s = PAUSE_S if timeout is None else min(PAUSE_S, timeout)
            time.sleep(pause_s)
            timeout = None if timeout is None else timeout - pause_s
        found = super().select(timeout)
        self._found += len(found)
        passed_s = time.monotonic() - self._since_s
        if passed_s >= RATE_WINDOW_S:
            self._busy = self._found >= BUSY_PER_S * passed_s
            self._found, self._since_s = 0, self._since_s + passed_s
        return found


def batching_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop, for `asyncio.Runner(loop_factory=...)`."""
    return DaemonLoop(BatchingSelector())


UNFREEZE_INTERVAL_S = 3600.0
FULL_GENERATION = 2  # the generation number of a full collection
# Thresholds for generations 0, 1 and 2. The default of 700 allocations is reached by one burst of messages.
# The low thresholds for older generations make full collections run early, while few objects are unfrozen.
THRESHOLDS = (5_000, 5, 2)


@contextlib.contextmanager
def short_gc_pauses() -> Generator[None]:
    """Keep garbage collection pauses short for the whole process while the block runs."""
    unfrozen_s = time.monotonic()

    def on_collection(phase: str, info: Mapping[str, Any]) -> None:
        nonlocal unfrozen_s
        if info["generation"] != FULL_GENERATION:
            return
        if phase == "stop":
            gc.freeze()
        elif time.monotonic() >= unfrozen_s + UNFREEZE_INTERVAL_S:
            unfrozen_s = time.monotonic()
            gc.unfreeze()

    original = gc.get_threshold()
    gc.set_threshold(*THRESHOLDS)
    gc.callbacks.append(on_collection)
    try:
        yield
    finally:
        gc.callbacks.remove(on_collection)
        gc.set_threshold(*original)
        gc.unfreeze()
