"""Liveness sockets: connections to the agent that close as soon as this process is killed.

The kernel frees a dead process's memory, at about 0.15 s per GB, before it closes its files and notifies its
parent. To signal death sooner, a thread holds a connection in a private descriptor table. Threads of a killed
process exit at once and close their private descriptors. Only the last thread frees the memory first, so
there are two such threads.

These threads must never run Python code. It could start the garbage collector, whose finalizers would use the
wrong descriptor table: a file would lose its buffer, and a gloo device would abort the process.
"""

from __future__ import annotations

import _thread
import contextlib
import ctypes
import operator
import os
import signal
import socket
from collections.abc import Callable
from functools import partial

from keepstep.wire.transport import framing
from keepstep.wire.transport.agent_socket import connect_to_agent

_CLOSE_RANGE, _UNSHARE = 436, 2  # Linux 5.9+; the same syscall number on every architecture
_ALL = 0xFFFFFFFF
_TIMEOUT_S = 10.0
_CLOSE_WAIT_S = 0.5  # closing its copy of a log waits for the file server


class LivenessSockets:
    """Holds the liveness sockets for the life of the process.

    Without kernel support there are none, and the agent detects the exit later.

    Args:
        agent: Path of the agent's socket.
        hello: The encoded first message.
    """

    def __init__(self, agent: str, hello: bytes) -> None:
        self._agent, self._hello = agent, hello
        self._closers: list[Callable[[], None]] = []
        self.reconnect_now()

    def reconnect_now(self) -> None:
        """Replace the connections. Call whenever the agent has restarted."""
        while self._closers:
            self._closers.pop()()
        close_range = partial(ctypes.CDLL(None).syscall, _CLOSE_RANGE)
        if close_range(_ALL, _ALL, 0) != 0:
            return
        for _ in range(2):
            # The agent may be gone again, or the process may be unable to start threads.
            with contextlib.suppress(OSError, RuntimeError), socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(_TIMEOUT_S)
                connect_to_agent(connection, self._agent)
                framing.send_frame(connection, self._hello)
                self._closers.append(_hold_privately(connection.fileno(), close_range))


def _hold_privately(descriptor: int, close_range: Callable[..., int]) -> Callable[[], None]:
    """Start a thread whose only descriptor is a copy of `descriptor`. Returns the function that ends it."""
    copied, closed, ended = (_thread.allocate_lock() for _ in range(3))
    for lock in (copied, closed, ended):
        lock.acquire()
    # All are C functions that allocate no container. If the first fails, `any` skips the others.
    calls: list[Callable[[], object]] = [
        partial(close_range, descriptor + 1, _ALL, _UNSHARE),
        copied.release,
        partial(os.closerange, 0, descriptor),
        closed.release,
        ended.acquire,
    ]
    # The thread inherits the mask. Python's signal handler writes to a descriptor too.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        _thread.start_new_thread(any, (map(operator.call, calls),))
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    if not copied.acquire(timeout=_TIMEOUT_S):
        ended.release()
        raise TimeoutError("the liveness thread has not taken over its socket")
    closed.acquire(timeout=_CLOSE_WAIT_S)
    return ended.release
