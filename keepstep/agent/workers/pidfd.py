"""The pidfd system calls, made directly: conda's and uv's builds of Python lack the standard library's wrappers.

Both raise OSError before Linux 5.3, and in sandboxes that refuse them.
"""

from __future__ import annotations

import ctypes

from keepstep.system.linux import check_result

_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434  # the same numbers on every architecture that PyTorch supports

_libc = ctypes.CDLL(None, use_errno=True)


def open_process(pid: int) -> int:
    """Return a descriptor that becomes readable when the process has exited. It is closed on exec."""
    return _syscall(_PIDFD_OPEN, pid, 0)


def send_signal(descriptor: int, number: int) -> None:
    """Signal the process of `descriptor`, and never a later one with its PID."""
    _syscall(_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)


def _syscall(*arguments: int) -> int:
    return check_result(_libc.syscall(*map(ctypes.c_long, arguments)))
