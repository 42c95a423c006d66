"""`HostClock`, with which `queued_job.py` times its training thread, and `CollectorCounts`."""

from __future__ import annotations

import functools
import gc
import threading
import time
from collections.abc import Callable
from typing import Any


class HostClock:
    """The training thread's CPU time and its time asleep. Other load on the machine advances neither."""

    def __init__(self) -> None:
        self._hidden_cpu_s = 0.0
        self._hidden_sleep_s = 0.0
        self._is_hiding = False

    def cpu_s(self) -> float:
        return time.thread_time() - self._hidden_cpu_s

    def sleep_s(self) -> float:
        """Return a time that stands still while the thread runs or waits for a core. Reading it is hidden."""
        began_s = time.thread_time()
        asleep_s = _asleep_s()
        self._hidden_cpu_s += time.thread_time() - began_s
        return asleep_s - self._hidden_sleep_s

    def hiding(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return `function`, wrapped so that both times stand still during its calls."""

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if self._is_hiding or threading.current_thread() is not threading.main_thread():
                return function(*args, **kwargs)
            self._is_hiding = True
            began_s = time.thread_time()
            asleep_s = _asleep_s()
            try:
                return function(*args, **kwargs)
            finally:
                self._hidden_sleep_s += _asleep_s() - asleep_s
                self._hidden_cpu_s += time.thread_time() - began_s
                self._is_hiding = False

        return call

    def hide_cpu(self, spent_s: float) -> None:
        """Take back CPU time that the calling thread has just spent."""
        if not self._is_hiding and threading.current_thread() is threading.main_thread():
            self._hidden_cpu_s += spent_s


def _asleep_s() -> float:
    # If the thread loses its core between the readings, that wait would count as sleep.
    queued_s = _queued_s()
    while True:
        off_core_s = time.monotonic() - time.thread_time()
        if (again_s := _queued_s()) == queued_s:
            return off_core_s - queued_s
        queued_s = again_s


def _queued_s() -> float:
    with open("/proc/thread-self/schedstat", "rb") as file:
        return int(file.read().split()[1]) / 1e9


class CollectorCounts:
    """Counts what brings a full garbage collection about: collections of the middle generation, and their survivors."""

    def __init__(self, clock: HostClock) -> None:
        self._clock = clock
        self._middle_collections = 0
        self._promoted = 0
        gc.callbacks.append(self._on_collection)

    def take(self) -> dict[str, int]:
        """Return the counts since the last call, and the size of the oldest generation."""
        counts = {
            "middle_collections": self._middle_collections,
            "promoted": self._promoted,
            "old_objects": len(gc.get_objects(2)),
        }
        self._middle_collections = 0
        self._promoted = 0
        return counts

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        if info["generation"] != 1:
            return
        if phase == "stop":
            self._promoted -= info["collected"]
            return
        began_s = time.thread_time()
        self._middle_collections += 1
        self._promoted += len(gc.get_objects(0)) + len(gc.get_objects(1))
        self._clock.hide_cpu(time.thread_time() - began_s)
