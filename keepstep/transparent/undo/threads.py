"""`WriterThreads`: assigns what other threads write to a step, and brings buffered log records into their files.

A thread's changes belong to the step in which its work began. If it is still busy at a commit point, as with a save
in the background, nothing would repeat its later changes, so no undo to that point may remove them.
Must not import torch.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
import time
from types import FrameType

from keepstep import clock

OWN_THREADS = "keepstep-"
ALLOWANCE_SHARE = 0.02  # of the job's time, for waits at commit points
MAX_WAIT_S = 1.0
MAX_FUTILE_WAITS = 2
_POLL_S = 0.0002


class WriterThreads:
    """Create it before the first step. `step_of_caller` is for any thread, and the rest for the training thread."""

    def __init__(self) -> None:
        self._from_setup = set(threading.enumerate())
        self._busy_since: dict[threading.Thread, int] = {}
        # The threads of the setup that write files, with the number of waits in a row that each has outlasted.
        self._awaited = dict.fromkeys(filter(_is_file_listener, self._from_setup), 0)
        self._allowance_s = MAX_WAIT_S
        self._refilled_s = clock.running_s()

    def step_of_caller(self, step: int) -> int | None:
        """Return the step of a change that the calling thread makes during `step`, or None for Keepstep's threads."""
        thread = threading.current_thread()
        if thread is threading.main_thread():
            return step
        if thread.name.startswith(OWN_THREADS):
            return None
        if thread in self._from_setup:
            self._awaited.setdefault(thread, 0)
        return self._busy_since.get(thread, step)

    def is_busy(self, thread: threading.Thread) -> bool:
        """Return whether a thread was at work at the last `settle`."""
        return thread in self._busy_since

    def settle(self, step: int) -> None:
        """At the end of `step`, let the threads that are fed with rows write those, within an allowance."""
        has_flushed = _flush_memory_handlers()
        if self._awaited:
            self._await_idle()
            if has_flushed:
                _flush_memory_handlers()  # those behind a queue
        frames = sys._current_frames()
        self._busy_since = {
            thread: self._busy_since.get(thread, step)
            for thread in threading.enumerate()
            if not thread.name.startswith(OWN_THREADS)
            and thread is not threading.current_thread()
            and not _is_idle(frames.get(thread.ident or 0))
        }

    def _await_idle(self) -> None:
        began_s = clock.running_s()
        earned_s = ALLOWANCE_SHARE * (began_s - self._refilled_s)
        self._allowance_s = min(MAX_WAIT_S, self._allowance_s + earned_s)
        self._refilled_s = began_s
        while True:
            frames = sys._current_frames()
            busy = {thread for thread in self._awaited.copy() if not _is_idle(frames.get(thread.ident or 0))}
            is_futile = all(self._awaited[thread] >= MAX_FUTILE_WAITS for thread in busy)
            # One slow row must leave something for the next ones.
            if is_futile or clock.running_s() > began_s + self._allowance_s / 2:
                break
            time.sleep(_POLL_S)
        self._allowance_s -= clock.running_s() - began_s
        for thread, count in self._awaited.copy().items():
            self._awaited[thread] = count + 1 if thread in busy else 0


def write_waiting_records() -> None:
    """Call before leaving the sandbox, so that the warm-up's log records do not reach the real files."""
    WriterThreads().settle(0)


def _is_file_listener(thread: threading.Thread) -> bool:
    listener = getattr(getattr(thread, "_target", None), "__self__", None)
    is_listener = isinstance(listener, getattr(sys.modules.get("logging.handlers"), "QueueListener", ()))
    return is_listener and any(
        isinstance(getattr(handler, "target", handler), logging.FileHandler)
        for handler in getattr(listener, "handlers", ())
    )


def _is_idle(top: FrameType | None) -> bool:
    """Return whether a thread has ended, or waits for work of which there is none."""
    if top is None:
        return True
    name = top.f_code.co_qualname
    if name == "Condition.wait" and top.f_back is not None:
        if top.f_back.f_code.co_qualname not in ("Queue.get", "Event.wait"):
            return False
        variables = top.f_locals
        return variables.get("waiter") in variables["self"]._waiters
    if name == "_worker":
        return top.f_globals.get("__name__") == "concurrent.futures.thread"
    frame: FrameType | None = top
    while frame is not None and frame.f_code.co_qualname != "QueueListener.dequeue":
        frame = frame.f_back
    # These queues wait in C.
    return frame is not None and bool(getattr(frame.f_locals["self"].queue, "empty", bool)())


def _flush_memory_handlers() -> bool:
    """Write the records that would reach a file in any case, but that a failure would lose. Returns whether any exist."""
    memory_handler = getattr(sys.modules.get("logging.handlers"), "MemoryHandler", None)
    if memory_handler is None:
        return False
    handlers = [reference() for reference in list(logging._handlerList)]  # type: ignore[attr-defined]
    # A subclass may keep only the latest records, and another target may send mail.
    buffering = [
        handler
        for handler in handlers
        if type(handler) is memory_handler
        and getattr(handler, "flushOnClose", False)
        and isinstance(handler.target, logging.FileHandler)
    ]
    for handler in buffering:
        with contextlib.suppress(Exception):  # the script's next record reports it
            handler.flush()
    return bool(buffering)
