"""Connections to the agent that end in the very moment in which this process is killed.

The kernel first frees a dead process's memory, at 0.15 s a gigabyte, and only then closes its files and tells who waits for
it. So a thread has a table of descriptors of its own, with such a connection in it and nothing else: of a killed process the
threads end at once, and with each what only it had open. The last of them frees the memory before; hence two such threads.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import threading

from keepstep.wire import framing

RETRY_S = 1.0
_CLOSE_RANGE, _UNSHARE = 436, 2  # the same number on every architecture: Linux 5.9
_ALL = 0xFFFFFFFF


class Pulse:
    """Held from now on, for as long as this process lives. Where the kernel cannot, the agent hears of its end later.

    `agent`: the path of its socket; `hello`: the first message, encoded.
    """

    def __init__(self, agent: str, hello: bytes) -> None:
        self._agent, self._hello = agent, hello
        self._returned = threading.Condition()
        for _ in range(2):
            threading.Thread(target=self._hold, name="keepstep-pulse", daemon=True).start()

    def agent_is_back(self) -> None:
        """A new agent listens: it wants a pulse as well, and need not wait for the next attempt."""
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
    """A mere number: an object could be collected elsewhere, in a forked process too, and close a stranger's descriptor."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.connect(agent)
        framing.send_frame(connection, hello)
        return connection.detach()
