"""`FileThread`: makes calls on log files in order, without letting their storage hold up the caller."""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable
from typing import NamedTuple

from keepstep import clock

MAX_BACKLOG_BYTES = 32 << 20
CALL_BYTES = 512  # what a queued call takes besides its data
WAIT_S = 0.5
# Storage is slow once the calls that exceed SHORT_WAIT_S have taken SLOW_AFTER_S more than SLOW_SHARE of the time.
SHORT_WAIT_S = 0.02
SLOW_AFTER_S = 2.0
SLOW_SHARE = 0.01


class _Call(NamedTuple):
    function: Callable[[], object]
    size_bytes: int
    unfinished: threading.Lock


class FileThread:
    """Runs calls on one thread between `start` and `stop`, and otherwise on the caller's.

    A line that is only queued is lost if the process is killed. So a caller waits for its call, but for at most
    WAIT_S, or SHORT_WAIT_S on slow storage. After a wait has timed out, nobody waits until the queue is empty.

    Any thread may use it. It holds no lock, because signal handlers and finalizers print too.
    """

    _caller_waits = True

    def __init__(self, name: str) -> None:
        self._name = name
        self.reset()

    def reset(self) -> None:
        """Forget the thread and its queue, as a forked child must."""
        self._thread: threading.Thread | None = None
        self._calls: queue.SimpleQueue[_Call | None] = queue.SimpleQueue()
        self._backlog_bytes = 0
        self._is_behind = False
        self._paid_off_s = 0.0  # when the slow calls so far will be within their share of the time

    @property
    def is_idle(self) -> bool:
        """Whether all calls have finished."""
        return not self._backlog_bytes

    def start(self) -> None:
        """Start the thread."""
        thread = threading.Thread(target=self._work, name=self._name, daemon=True)
        thread.start()
        self._thread = thread

    def stop(self, timeout_s: float) -> bool:
        """Finish the queued calls and end the thread. After a timeout, return False and keep queueing."""
        thread = self._thread
        if thread is None:
            return True
        last = self._put(lambda: None, 0)
        if not clock.wait(lambda left_s: last.unfinished.acquire(timeout=left_s), timeout_s):
            self._is_behind = True
            return False
        self._thread = None
        self._calls.put(None)
        thread.join(WAIT_S)
        return True

    def run(self, function: Callable[[], object], size_bytes: int = 0, *, waits: bool = True) -> bool:
        """Call `function`, which holds `size_bytes` of data. Return False if it is dropped from a full queue.

        Args:
            waits: False if a kill may lose the call, so that it is only queued.
        """
        thread = self._thread
        if thread is None:
            function()
            return True
        if self.is_idle:
            self._is_behind = False
        elif self._backlog_bytes >= MAX_BACKLOG_BYTES:
            return False
        call = self._put(function, size_bytes)
        if waits and self._caller_waits and not self._is_behind and threading.get_ident() != thread.ident:
            self._is_behind = not call.unfinished.acquire(timeout=self._wait_s())
        return True

    def _wait_s(self) -> float:
        is_slow = (self._paid_off_s - clock.running_s()) * SLOW_SHARE > SLOW_AFTER_S
        return SHORT_WAIT_S if is_slow else WAIT_S

    def poll(self, function: Callable[[], object]) -> None:
        """Begin a periodic call without waiting for it, or skip it if the thread is busy. Needs `start`."""
        if self.is_idle:
            self._is_behind = False
            self._put(function, 0)

    def _put(self, function: Callable[[], object], size_bytes: int) -> _Call:
        call = _Call(function=function, size_bytes=size_bytes + CALL_BYTES, unfinished=threading.Lock())
        call.unfinished.acquire()
        # CPython switches threads and runs signal handlers only at calls and loops, so not within this statement.
        self._backlog_bytes += call.size_bytes
        self._calls.put(call)
        return call

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            began_s = clock.running_s()
            try:
                call.function()
            except Exception:  # its caller may have gone on
                logging.getLogger(__name__).exception("a call of the thread %s has failed", self._name)
            if (spent_s := clock.running_s() - began_s) > SHORT_WAIT_S:
                paid_off_s = max(self._paid_off_s, began_s) + spent_s / SLOW_SHARE
                # One outage must not count for hours.
                self._paid_off_s = min(paid_off_s, began_s + 2 * SLOW_AFTER_S / SLOW_SHARE)
            self._backlog_bytes -= call.size_bytes
            call.unfinished.release()
