"""How a thread enters a network namespace that another process made. For tests and benchmarks."""

from __future__ import annotations

import ctypes
import os

CLONE_NEWNET = 0x40000000


def enter_network(descriptor: int) -> None:
    """Move the calling thread, and no other, into the network namespace that is open there (setns(2)).

    It needs root, but for the namespace that the thread is in already.
    """
    if os.path.samestat(os.fstat(descriptor), os.stat("/proc/thread-self/ns/net")):
        return
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"cannot enter a network namespace: {os.strerror(number)}")
