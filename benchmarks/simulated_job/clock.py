"""A clock under which every process seems to have a core of its own.

Hundreds of processes that share two cores would miss deadlines that they meet on a cluster. Longer deadlines would hide
the process that is too slow even there. So time is the CPU time of a process that is always runnable: the scheduler
gives it the same share as any other busy process.
"""

from __future__ import annotations

import mmap
import select
import selectors
import socket
import ssl
import threading
import time
import types
from collections.abc import Callable
from typing import Any, NoReturn

_NOW = 0
_RATE = 1  # simulated seconds per real second
_RATE_INTERVAL_S = 0.1
_MAX_STRETCHED_WAIT_S = 0.5  # the rate may rise while a thread sleeps
_LONGEST_CALL_S = 3600.0

real_monotonic = time.monotonic


class SharedClock:
    """Create it before the processes fork. One of them calls `drive`, and the others `install`."""

    def __init__(self) -> None:
        self._values = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("d")
        self._values[_NOW] = real_monotonic()
        self._values[_RATE] = 1.0

    def now_s(self) -> float:
        return self._values[_NOW]

    def drive(self) -> NoReturn:
        """Advance the clock by this thread's CPU time."""
        offset_s = self.now_s() - time.thread_time()
        while True:
            real_began_s = real_monotonic()
            began_s = self.now_s()
            elapsed_s = 0.0
            while elapsed_s < _RATE_INTERVAL_S:
                self._values[_NOW] = offset_s + time.thread_time()
                elapsed_s = real_monotonic() - real_began_s
            self._values[_RATE] = (self.now_s() - began_s) / elapsed_s

    def install(self) -> None:
        """Make this process's monotonic time, sleeps, waits, event loops and socket timeouts follow the clock."""
        time.monotonic = self.now_s
        threading._time = self.now_s  # type: ignore[attr-defined]
        time.monotonic_ns = lambda: int(self.now_s() * 1e9)
        time.sleep = lambda duration_s: threading.Event().wait(float(duration_s))
        self._install_thread_waits()
        selectors.EpollSelector.select = self._stretched(selectors.EpollSelector.select)
        self._install_polls()
        self._install_socket_timeouts()

    def _stretched(self, wait: Callable[[Any, float | None], Any]) -> Callable[..., Any]:
        """Repeat a wait, whose result is false after a timeout, until the simulated time has passed."""

        def stretched(subject: Any, timeout: float | None = None) -> Any:
            if timeout is None or timeout <= 0:
                return wait(subject, timeout)
            until_s = self.now_s() + timeout
            left_s = timeout
            while True:
                stretched_s = min(left_s / self._values[_RATE], _MAX_STRETCHED_WAIT_S)
                result = wait(subject, max(left_s, stretched_s))
                left_s = until_s - self.now_s()
                if result or left_s <= 0:
                    return result

        return stretched

    def _install_thread_waits(self) -> None:
        """A condition waits on a lock of its own. Repeating the condition's wait instead could lose a notification."""
        acquire_within = self._stretched(lambda lock, limit_s: lock.acquire(True, limit_s))

        class WaiterLock:
            def __init__(self) -> None:
                self._lock = threading.Lock()
                self.release = self._lock.release

            def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
                return acquire_within(self._lock, timeout) if timeout > 0 else self._lock.acquire(blocking)

        # Only the condition's wait gets the other kind of lock.
        wait = threading.Condition.wait
        names = {**vars(threading), "_allocate_lock": WaiterLock}
        threading.Condition.wait = types.FunctionType(wait.__code__, names, argdefs=wait.__defaults__)

    def _install_polls(self) -> None:
        create_poller = select.poll
        poll_within = self._stretched(lambda poller, limit_s: poller.poll(limit_s and 1000 * limit_s))

        class Poller:
            def __init__(self) -> None:
                self._poller = create_poller()
                self.register = self._poller.register

            def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
                return poll_within(self._poller, timeout_ms and timeout_ms / 1000)

        select.poll = Poller

    def _install_socket_timeouts(self) -> None:
        for name in ("recv", "recv_into"):
            setattr(socket.socket, name, self._repeated(getattr(socket.socket, name)))
        for name in ("do_handshake", "read", "send"):
            setattr(ssl.SSLSocket, name, self._repeated(getattr(ssl.SSLSocket, name)))
        for name in ("connect", "sendall"):
            setattr(socket.socket, name, self._unlimited(getattr(socket.socket, name)))

    def _repeated(self, call: Callable[..., Any]) -> Callable[..., Any]:
        """Repeat a socket's call, whose timeout is in real time, until that much simulated time has passed."""

        def repeated(sock: socket.socket, *arguments: Any) -> Any:
            began_s = self.now_s()
            while True:
                try:
                    return call(sock, *arguments)
                except TimeoutError:
                    if self.now_s() - began_s >= (sock.timeout or 0):
                        raise

        return repeated

    def _unlimited(self, call: Callable[..., None]) -> Callable[..., None]:
        """Let a socket's call that cannot be repeated finish, and fail afterwards if it was too slow."""

        def unlimited(sock: socket.socket, *arguments: Any) -> None:
            if not (limit_s := sock.timeout):
                return call(sock, *arguments)
            began_s = self.now_s()
            sock.settimeout(_LONGEST_CALL_S)
            try:
                call(sock, *arguments)
            finally:
                sock.settimeout(limit_s)
            if self.now_s() - began_s > limit_s:
                raise TimeoutError("timed out")

        return unlimited
