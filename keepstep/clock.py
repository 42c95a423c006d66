"""The clock for deadlines: monotonic time without the pauses of this process.

A scheduler may suspend a job for hours, and nothing that a process waits for can arrive meanwhile. The kernel does
not report a cgroup freeze or a paused VM. So a watcher calls `tick` regularly, and the clock never runs further than
`LARGEST_GAP_S` past the last call. A thread that wakes before the watcher therefore reads the right time too.

A daemon's watcher is its event loop (`keepstep.system.event_loop`). A worker's is a thread, so a native call that
holds the GIL is a pause as well. Without a watcher, as in a command or a forked child, all time counts.

Readings mean nothing in another process, even on the same node. Send an age, or use `time.monotonic`.
"""

from __future__ import annotations

import contextlib
import math
import os
import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple, TypeVar

TICK_S = 0.25
LARGEST_GAP_S = 0.5  # the most that counts of one pause

_Item = TypeVar("_Item")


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


def wait(attempt: Callable[[float], object], timeout_s: float) -> bool:
    """Make a wait such as `Event.wait` last for `timeout_s` of running time. Return False on timeout.

    Args:
        attempt: Blocks for up to the given seconds, and returns a false value if they have passed.
    """
    return any(attempt(left_s) for left_s in _times_left_s(timeout_s))


def _times_left_s(timeout_s: float) -> Iterator[float]:
    """Yield the limit for each attempt of a wait.

    A wait that blocks the watcher stops the clock, so it also ends if the clock stood still for a whole attempt.
    """
    began_s = running_s()
    deadline_s = began_s + timeout_s
    yield timeout_s
    while began_s < (now_s := running_s()) < deadline_s:
        began_s = now_s
        yield deadline_s - now_s


def wait_for(condition: threading.Condition, predicate: Callable[[], object], timeout_s: float) -> bool:
    """Like `condition.wait_for`, in running time."""
    return wait(lambda left_s: condition.wait_for(predicate, left_s), timeout_s)


def join(thread: threading.Thread, timeout_s: float) -> bool:
    """Like `thread.join`, in running time. Return whether the thread has ended."""

    def has_ended(left_s: float) -> bool:
        thread.join(left_s)
        return not thread.is_alive()

    return wait(has_ended, timeout_s)


def get(source: queue.Queue[_Item] | queue.SimpleQueue[_Item], timeout_s: float) -> _Item:
    """Like `source.get`, in running time. Raises `queue.Empty`."""
    for left_s in _times_left_s(timeout_s):
        with contextlib.suppress(queue.Empty):
            return source.get(timeout=left_s)
    return source.get_nowait()


def sleep(duration_s: float) -> None:
    """Sleep for this much running time."""
    wait(threading.Event().wait, duration_s)


def watch_in_thread() -> None:
    """Leave out pauses from now on, in a process without an event loop. Further calls do nothing."""
    if not _state.watchers:
        _advance(added_watchers=1)
        threading.Thread(target=_keep_ticking, name="keepstep-clock", daemon=True).start()


def _keep_ticking() -> None:
    never = threading.Event()  # the script may replace `time.sleep`
    while _state.watchers:
        tick()
        never.wait(TICK_S)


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
