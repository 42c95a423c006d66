"""The clock for deadlines: monotonic time without the pauses of this process.

A scheduler may suspend a job for hours, and nothing that a process waits for can arrive meanwhile. The kernel does
not report a cgroup freeze or a paused VM. So a watcher calls `tick` regularly, and the clock never runs further than
`LARGEST_GAP_S` past the last call. A thread that wakes before the watcher therefore reads the right time too.

A daemon's watcher is its event loop (`keepstep.wire.event_loop`). A worker's is a thread, so a native call that
holds the GIL is a pause as well. Without a watcher, as in a command or a forked child, all time counts.

Readings mean nothing in another process, even on the same node. Send an age, or use `time.monotonic`.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Iterator
from typing import NamedTuple

TICK_S = 0.25
LARGEST_GAP_S = 0.5  # the most that counts of one pause


class _State(NamedTuple):
    paused_s: float = 0.0
    stops_at_s: float = math.inf  # on the monotonic clock
    watchers: int = 0


# Writers replace the whole state under the lock. Readers take no lock, so signal handlers can read the clock.
_state = _State()
_lock = threading.Lock()


def running_s() -> float:
    """Return `time.monotonic()` minus the pauses so far. It never decreases, and any thread may call it."""
    state = _state
    return min(time.monotonic(), state.stops_at_s) - state.paused_s


def paused_s() -> float:
    """Return how far `running_s` is behind `time.monotonic`."""
    state = _state
    return state.paused_s + max(0.0, time.monotonic() - state.stops_at_s)


def tick() -> None:
    """Note that the process is running."""
    _advance(added_watchers=0)


@contextlib.contextmanager
def watched() -> Iterator[None]:
    """Leave out pauses while the block runs. The caller must call `tick` every `TICK_S`, or the clock stops."""
    pid = os.getpid()
    _advance(added_watchers=1)
    try:
        yield
    finally:
        if os.getpid() == pid:
            _advance(added_watchers=-1)


def _advance(added_watchers: int) -> None:
    global _state
    with _lock:
        now_s = time.monotonic()
        watchers = _state.watchers + added_watchers
        _state = _State(
            paused_s=_state.paused_s + max(0.0, now_s - _state.stops_at_s),
            stops_at_s=now_s + LARGEST_GAP_S if watchers else math.inf,
            watchers=watchers,
        )


def _forget_watchers() -> None:
    """Let the clock run on in a forked child, which has none of its parent's threads."""
    global _lock
    _lock = threading.Lock()
    _advance(added_watchers=-_state.watchers)


os.register_at_fork(after_in_child=_forget_watchers)
