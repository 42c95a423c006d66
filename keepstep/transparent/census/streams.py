"""Adopts `sys.stdout` and `sys.stderr` while the script copies its console to a log.

Often nothing else refers to that log. Once a snapshot holds it, it is flushed at each commit point, and a replacement
continues the rank's file like any other that the script has open.
"""

from __future__ import annotations

import contextlib
import gc
import io
import logging
import os
import sys
import types
from collections import deque

from keepstep.transparent import notices
from keepstep.transparent.snapshot import Heap
from keepstep.transparent.snapshot.modules import is_user_class

_NAMES = ("stdout", "stderr")
_MAX_SEARCHED_OBJECTS = 256
# These lead to the whole process. The handlers of loggers have an integration.
_NOT_SEARCHED = (type, types.ModuleType, types.FunctionType, types.FrameType, logging.Filterer)
_NOT_CAPTURED = (
    "sys.{name} writes to {log}, but cannot be captured: {reason}. After a recovery, lines may be missing there or be "
    "repeated. Write the log with logging.FileHandler, or redirect the job's output"
)


class StandardStreams:
    """Follows both variables. Use it on the training thread."""

    def __init__(self, heap: Heap) -> None:
        self._heap = heap
        self._seen: dict[str, object] = {}

    def before_capture(self) -> None:
        for name in _NAMES:
            stream = getattr(sys, name, None)
            if stream is self._seen.get(name):
                continue
            self._seen[name] = stream
            # The original stream needs no adoption, unless a warm-up would have another one.
            if stream is getattr(sys, f"__{name}__"):
                continue
            if is_user_class(type(stream)) or _log_of(stream) is not None:
                self._heap.adopt("sys", name)
            else:  # such as a progress bar's wrapper, which only leads to the console
                self._heap.adopted.discard(("sys", name))

    def after_capture(self) -> None:
        """Report a stream that the capture has left out. It holds no training state, so the census still passes."""
        for name in _NAMES:
            reason = self._heap.abandoned.pop(("sys", name), None)
            if reason is not None and (log := _log_of(self._seen.get(name))) is not None:
                notices.add(_NOT_CAPTURED.format(name=name, log=log, reason=reason))


def _log_of(stream: object) -> str | None:
    """Return the path of a regular file that `stream` has open for writing, other than the worker's own logs."""
    pending = deque([stream])
    seen: set[int] = set()
    while pending and len(seen) < _MAX_SEARCHED_OBJECTS:
        obj = pending.popleft()
        if id(obj) in seen or issubclass(type(obj), _NOT_SEARCHED) or not gc.is_tracked(obj):
            continue
        seen.add(id(obj))
        if type(obj) is io.FileIO and not obj.closed and obj.writable() and obj.fileno() > len(_NAMES):
            with contextlib.suppress(OSError):
                if os.path.isfile(path := os.readlink(f"/proc/self/fd/{obj.fileno()}")):
                    return path
        pending += gc.get_referents(obj)[:_MAX_SEARCHED_OBJECTS]
    return None
