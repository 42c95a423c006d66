"""Sends and receives of gloo, as works that can be waited for with a limit.

gloo's own wait with a limit ends every connection of the group when it is reached, and is_completed() says nothing of
a send or receive before somebody has waited. So a thread waits without a limit, and whoever needs the result looks at that
thread: it is given up where gloo has forgotten the operation (`keepstep.trainer.distributed.gloo`).
"""

from __future__ import annotations

import _thread
import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from keepstep.trainer.distributed.gloo import OPERATION_TIMEOUT


class ThreadedWork:
    """`call` in another thread, from the first wait on. One thread waits for it."""

    __slots__ = ("_call", "_error", "_is_begun", "_is_over", "_running")

    def __init__(self, call: Callable[[], Any]) -> None:
        self._call: Callable[[], Any] | None = call
        self._error: Exception | None = None
        self._is_begun = self._is_over = False
        self._running = _thread.allocate_lock()

    def wait(self, timeout: timedelta | None = None) -> None:
        """Return when `call` has. Raises what it raised, or RuntimeError when `timeout` has passed."""
        if not self._is_begun:
            self._is_begun = True
            self._running.acquire()
            (_idle.pop() if _idle else _Helper()).begin(self)
        if not self._is_over:
            if not self._running.acquire(timeout=-1 if timeout is None else timeout.total_seconds()):
                raise RuntimeError(f"not over within {timeout}")
            self._running.release()
        if self._error is not None:
            raise self._error

    def is_completed(self) -> bool:
        """Whether `call` has returned or raised."""
        return self._is_over

    def is_success(self) -> bool:
        """Whether `call` has returned."""
        return self._is_over and self._error is None

    def run(self, helper: _Helper) -> None:
        """In the helper's thread."""
        assert self._call is not None
        try:
            self._call()
        except Exception as error:
            self._error = error
        self._call = None  # tensors must not live longer than the operation
        _idle.append(helper)  # first: whoever waits here may need it at once
        self._is_over = True
        self._running.release()


class _Helper:
    """A thread that is used again: under load a new one would wait for its first turn."""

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


def paired(work: Any) -> ThreadedWork:
    """A send or receive of gloo."""
    return ThreadedWork(lambda: work.wait(OPERATION_TIMEOUT))
