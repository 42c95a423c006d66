"""Has a busy event loop wake less often: what thousands of agents say one by one is taken several at a time.

To wake costs the kernel, the loop and its tasks as much as a short message does. A loop that is seldom spoken to
wakes at once, as always.

Keeps Python's searches for cyclic garbage short: they stop the controller, the longer the more it knows.

With thousands of agents a full search takes hundreds of milliseconds, in which no failure is answered. So whatever
has survived one is set aside (`gc.freeze`), and looked at again only once in a long while.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import selectors
import time
from collections.abc import Generator, Mapping
from typing import Any

BUSY_PER_S = 1000  # sockets that had something to say
PAUSE_S = 0.01  # what a message may then wait for others
COUNTED_S = 0.1


class GatheringSelector(selectors.DefaultSelector):
    """Waits a moment before it looks, while many sockets have something to say."""

    def __init__(self) -> None:
        super().__init__()
        self._busy = False
        self._found, self._since_s = 0, time.monotonic()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """As its base, but up to PAUSE_S later; never later than `timeout`, in seconds."""
        if self._busy and (timeout is None or timeout > 0):
            pause_s = PAUSE_S if timeout is None else min(PAUSE_S, timeout)
            time.sleep(pause_s)
            timeout = None if timeout is None else timeout - pause_s
        found = super().select(timeout)
        self._found += len(found)
        passed_s = time.monotonic() - self._since_s
        if passed_s >= COUNTED_S:
            self._busy = self._found >= BUSY_PER_S * passed_s
            self._found, self._since_s = 0, self._since_s + passed_s
        return found


def gathering_loop() -> asyncio.AbstractEventLoop:
    """For `asyncio.Runner(loop_factory=...)`."""
    return asyncio.SelectorEventLoop(GatheringSelector())


LOOK_AGAIN_S = 3600.0
OLDEST = 2  # Python's name for a full search
# New objects before the youngest are searched (Python's own 700 are a moment's messages), and how many such searches
# make a deeper one: the full one comes early, while little is new.
THRESHOLDS = (5_000, 5, 2)


@contextlib.contextmanager
def short_pauses() -> Generator[None]:
    """For the whole process, while the block runs."""
    whole_s = time.monotonic()

    def searched(phase: str, info: Mapping[str, Any]) -> None:
        nonlocal whole_s
        if info["generation"] != OLDEST:
            return
        if phase == "stop":
            gc.freeze()
        elif time.monotonic() >= whole_s + LOOK_AGAIN_S:
            whole_s = time.monotonic()
            gc.unfreeze()

    usual = gc.get_threshold()
    gc.set_threshold(*THRESHOLDS)
    gc.callbacks.append(searched)
    try:
        yield
    finally:
        gc.callbacks.remove(searched)
        gc.set_threshold(*usual)
        gc.unfreeze()
