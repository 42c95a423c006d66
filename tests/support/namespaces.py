"""Enter an existing network namespace. Used by tests and benchmarks."""

from __future__ import annotations

import ctypes
import os

CLONE_NEWNET = 0x40000000


def enter_network(descriptor: int) -> None:
    """Move only the calling thread into the network namespace open at `descriptor` (setns(2)).

    This requires root, unless the thread is already in that namespace.
    """
    if os.path.samestat(os.fstat(descriptor), os.stat("/proc/thread-self/ns/net")):
        return
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"cannot enter a network namespace: {os.strerror(number)}")
