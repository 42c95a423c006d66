"""The memory of a source on the same machine, read without its help: it computes on, and no socket is in between.

The kernel copies from process to process (process_vm_readv(2)), which it allows among processes of one user.
Where it does not (a seccomp profile, Yama), the socket carries the bytes as it does between machines.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

# What the kernel says where this way is closed; anything else is about the source.
CLOSED = frozenset({errno.EPERM, errno.EACCES, errno.ENOSYS})
_PR_SET_PTRACER = 0x59616D61

_libc = ctypes.CDLL(None, use_errno=True)


class _Range(ctypes.Structure):  # struct iovec
    _fields_ = (("address", ctypes.c_void_p), ("length", ctypes.c_size_t))


@cache
def process_space() -> str:
    """Names what a process id holds for: this boot of the kernel and this PID namespace. "" when nobody knows."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


def asking() -> dict[str, Any]:
    """What a target says of itself, so that a source knows whether it is near."""
    return {"space": process_space(), "pid": os.getpid()}


def described(buffers: Sequence[memoryview], target: Any) -> dict[str, Any] | None:
    """Where a source's buffers lie, for a target that can read them there; None for any other."""
    if not isinstance(target, dict) or type(target.get("pid")) is not int:
        return None
    if not process_space() or target.get("space") != process_space():
        return None
    _let_read(target["pid"])
    return {"pid": os.getpid(), "at": addresses(buffers)}


def addresses(buffers: Sequence[memoryview]) -> list[int]:
    """Where writable buffers lie in this process; 0 for an empty one."""
    return [ctypes.addressof(ctypes.c_char.from_buffer(data)) if len(data) else 0 for data in buffers]


def _let_read(pid: int) -> None:
    """Name the one process that Yama, where it guards this kernel, is to let read our memory."""
    _libc.prctl(_PR_SET_PTRACER, ctypes.c_ulong(pid), 0, 0, 0)


def read(pid: int, address: int, into: memoryview) -> None:
    """Fill `into` from another process. Raises OSError: its `errno` is in CLOSED where that is not allowed."""
    own = addresses([into])[0]
    done = 0
    while done < len(into):
        left = len(into) - done
        here, there = _Range(own + done, left), _Range(address + done, left)
        count = _libc.process_vm_readv(pid, ctypes.byref(here), 1, ctypes.byref(there), 1, 0)
        if count <= 0:
            number = ctypes.get_errno() if count < 0 else errno.EIO
            raise OSError(number, f"the memory of process {pid}: {os.strerror(number)}")
        done += count
