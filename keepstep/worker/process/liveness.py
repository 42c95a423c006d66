"""Liveness sockets: connections to the agent that close as soon as this process is killed.

The kernel frees a dead process's memory, at about 0.15 s per GB, before it closes its files and notifies its
parent. To signal death sooner, a thread holds a connection in a private descriptor table. Threads of a killed
process exit at once and close their private descriptors. Only the last thread frees the memory first, so
there are two such threads.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import threading

from keepstep.wire import framing

RETRY_S = 1.0
_CLOSE_RANGE, _UNSHARE = 436, 2  # Linux 5.9+; the same syscall number on every architecture
_ALL = 0xFFFFFFFF


class LivenessSockets:
    """Holds the liveness sockets for the life of the process.

    Without kernel support there are none, and the agent detects the exit later.

    Args:
        agent: Path of the agent's socket.
        hello: The encoded first message.
    """

    def __init__(self, agent: str, hello: bytes) -> None:
        self._agent, self._hello = agent, hello
        self._returned = threading.Condition()
        for _ in range(2):
            threading.Thread(target=self._hold, name="keepstep-pulse", daemon=True).start()

    def reconnect_now(self) -> None:
        """Reconnect to a restarted agent now, instead of at the next retry."""
        with self._returned:
            self._returned.notify_all()

    def _hold(self) -> None:
        if ctypes.CDLL(None, use_errno=True).syscall(_CLOSE_RANGE, 0, _ALL, _UNSHARE) != 0:
            return
        while True:
            with contextlib.suppress(OSError):  # no agent
                descriptor = _connected(self._agent, self._hello)
                try:
                    while os.read(descriptor, 1):
                        pass
                finally:
                    os.close(descriptor)
            with self._returned:
                self._returned.wait(RETRY_S)


def _connected(agent: str, hello: bytes) -> int:
    """Connect and return a raw descriptor.

    A socket object could be garbage-collected in another thread or a forked child, and close an unrelated
    descriptor.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.connect(agent)
        framing.send_frame(connection, hello)
        return connection.detach()
