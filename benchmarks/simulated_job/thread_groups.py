"""Groups of threads that stand in for processes, because 2,048 interpreters with PyTorch do not fit in memory."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

_current = threading.local()


class ThreadGroup:
    """A thread, all threads that descend from it, and their sockets. `on_exit` gets the exit status, once."""

    def __init__(self, on_exit: Callable[[int], None]) -> None:
        self.has_exited = False
        self.simulated_sockets = 0
        self._on_exit = on_exit
        self._lock = threading.Lock()
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self._waits: dict[int, threading.Condition] = {}  # by thread
        self._cpu_clocks: set[int] = set()
        self._ended_cpu_s = 0.0

    def start(self, main: Callable[[], None]) -> None:
        threading.Thread(target=self._run, args=(main,), daemon=True).start()

    def cpu_s(self) -> float:
        """Return the CPU time of all its threads so far."""
        with self._lock:
            return self._ended_cpu_s + sum(map(time.clock_gettime, self._cpu_clocks))

    def open_sockets(self) -> list[socket.socket]:
        with self._lock:
            return [sock for sock in self._sockets if sock.fileno() >= 0]

    def exit(self, status: int) -> None:
        """End all connections. Each thread ends in its current or next wait."""
        with self._lock:
            if self.has_exited:
                return
            self.has_exited = True
        for sock in self.open_sockets():
            with contextlib.suppress(OSError):
                socket.socket.shutdown(sock, socket.SHUT_RDWR)
        self._on_exit(status)
        for condition in list(self._waits.values()):
            with condition:
                condition.notify_all()

    def _run(self, work: Callable[[], None]) -> None:
        _current.group = self
        clock = time.pthread_getcpuclockid(threading.get_ident())
        with self._lock:
            self._cpu_clocks.add(clock)
        try:
            work()
        except Exception:
            if not self.has_exited:
                self.exit(1)
                raise
        finally:
            with self._lock:
                self._cpu_clocks.remove(clock)
                self._ended_cpu_s += time.thread_time()


def current_group() -> ThreadGroup:
    """Return the group of a simulated worker's thread. Raises SystemExit if that has exited."""
    group = _live_group()
    assert group is not None
    return group


def _live_group() -> ThreadGroup | None:
    group = getattr(_current, "group", None)
    if group is not None and group.has_exited:
        raise SystemExit
    return group


def install() -> None:
    """Make new threads, new sockets and waits belong to the calling thread's group."""
    start_thread = threading.Thread.start
    create_socket = socket.socket.__init__
    wait_on_condition = threading.Condition.wait

    def start(thread: threading.Thread) -> None:
        if (group := _live_group()) is not None:
            run = thread.run
            thread.run = lambda: group._run(run)
        start_thread(thread)

    def create(sock: socket.socket, *arguments: Any, **options: Any) -> None:
        group = _live_group()
        create_socket(sock, *arguments, **options)
        if group is not None:
            with group._lock:
                group._sockets.add(sock)

    def wait(condition: threading.Condition, timeout: float | None = None) -> bool:
        if (group := _live_group()) is None:
            return wait_on_condition(condition, timeout)
        group._waits[threading.get_ident()] = condition
        try:
            return wait_on_condition(condition, timeout)
        finally:
            del group._waits[threading.get_ident()]
            _live_group()

    threading.Thread.start = start
    socket.socket.__init__ = create
    threading.Condition.wait = wait
