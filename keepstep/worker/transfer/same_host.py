"""Read the memory of a source on the same host directly, while the source keeps computing.

This uses process_vm_readv(2), which the kernel allows between processes of one user. If seccomp or Yama
forbids it, the transfer falls back to the socket.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Sequence
from typing import Any

from keepstep.wire.identity import pid_scope

# These errors mean that direct reads are forbidden. Any other error is a failure of the source.
FORBIDDEN_ERRNOS = frozenset({errno.EPERM, errno.EACCES, errno.ENOSYS})
_PR_SET_PTRACER = 0x59616D61

_libc = ctypes.CDLL(None, use_errno=True)


class _Range(ctypes.Structure):  # struct iovec
    _fields_ = (("address", ctypes.c_void_p), ("length", ctypes.c_size_t))


def target_identity() -> dict[str, Any]:
    """Return the target's identity, from which a source decides whether they share a host."""
    return {"space": pid_scope(), "pid": os.getpid()}


def describe_buffers(buffers: Sequence[memoryview], target: Any) -> dict[str, Any] | None:
    """Return the pid and buffer addresses for a same-host target, or None for any other."""
    if not isinstance(target, dict) or type(target.get("pid")) is not int:
        return None
    if not pid_scope() or target.get("space") != pid_scope():
        return None
    _allow_reader(target["pid"])
    return {"pid": os.getpid(), "at": addresses(buffers)}


def addresses(buffers: Sequence[memoryview]) -> list[int]:
    """Return the addresses of writable buffers, with 0 for an empty one."""
    return [ctypes.addressof(ctypes.c_char.from_buffer(data)) if len(data) else 0 for data in buffers]


def _allow_reader(pid: int) -> None:
    """Allow `pid` to read this process's memory if Yama is enabled. Only one pid is allowed at a time."""
    _libc.prctl(_PR_SET_PTRACER, ctypes.c_ulong(pid), 0, 0, 0)


def read(pid: int, address: int, into: memoryview) -> None:
    """Fill `into` from another process. Raises OSError, with `errno` in `FORBIDDEN_ERRNOS` if not allowed."""
    own = addresses([into])[0]
    done = 0
    while done < len(into):
        left = len(into) - done
        local, remote = _Range(own + done, left), _Range(address + done, left)
        count = _libc.process_vm_readv(pid, ctypes.byref(local), 1, ctypes.byref(remote), 1, 0)
        if count <= 0:
            number = ctypes.get_errno() if count < 0 else errno.EIO
            raise OSError(number, f"cannot read the memory of process {pid}: {os.strerror(number)}")
        done += count
