"""Wrap gloo's sends and receives in works that support a timeout.

When gloo's own wait times out, it closes every connection of the group. Also, is_completed() stays false for
a send or receive until it has been waited for. So a helper thread waits without a timeout, and the caller
waits for that thread. The thread is abandoned if gloo never completes the operation (see
`keepstep.worker.groups.gloo`).
"""

from __future__ import annotations

import _thread
import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from keepstep import clock
from keepstep.worker.groups.gloo import OPERATION_TIMEOUT


class ThreadedWork:
    """Runs `call` in a helper thread, starting at the first `wait`. Only one thread may wait for it."""

    __slots__ = ("_call", "_done", "_error", "_running", "_started")

    def __init__(self, call: Callable[[], Any]) -> None:
        self._call: Callable[[], Any] | None = call
        self._error: Exception | None = None
        self._started = self._done = False
        self._running = _thread.allocate_lock()

    def start(self) -> None:
        """Start `call` without waiting for it."""
        self._started = True
        self._running.acquire()
        try:
            helper = _idle.pop()
        except IndexError:
            helper = _Helper()
        helper.begin(self)

    def wait(self, timeout: timedelta | None = None) -> None:
        """Wait for `call` to return. Raises its exception, or RuntimeError after `timeout`."""
        if not self._started:
            self.start()
        if not self._done:
            if timeout is None:
                self._running.acquire()
            elif not clock.wait(
                lambda left_s: self._running.acquire(timeout=left_s), timeout.total_seconds()
            ):
                raise RuntimeError(f"not completed within {timeout}")
            self._running.release()
        if self._error is not None:
            raise self._error

    def is_completed(self) -> bool:
        """Whether `call` has returned or raised."""
        return self._done

    def is_success(self) -> bool:
        """Whether `call` has returned."""
        return self._done and self._error is None

    def run(self, helper: _Helper) -> None:
        """Run `call`. Called on the helper's thread."""
        assert self._call is not None
        try:
            self._call()
        except Exception as error:
            self._error = error
        self._call = None  # tensors must not live longer than the operation
        _idle.append(helper)  # before waking the waiter, which may need a helper at once
        self._done = True
        self._running.release()


class _Helper:
    """A reusable thread. Under load, a new thread would be slow to get scheduled."""

    def __init__(self) -> None:
        self._work: ThreadedWork | None = None
        self._given = _thread.allocate_lock()
        self._given.acquire()
        _thread.start_new_thread(self._serve, ())

    def begin(self, work: ThreadedWork) -> None:
        self._work = work
        self._given.release()

    def _serve(self) -> None:
        while self._given.acquire():
            work, self._work = self._work, None
            assert work is not None
            work.run(self)
            del work


_idle: list[_Helper] = []
os.register_at_fork(after_in_child=_idle.clear)  # a child has none of these threads


def wrap_p2p(work: Any) -> ThreadedWork:
    """Wrap a gloo send or receive."""
    return ThreadedWork(lambda: work.wait(OPERATION_TIMEOUT))
