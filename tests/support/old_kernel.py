"""Run a command as on a kernel without pidfds and close_range: `python old_kernel.py COMMAND...`."""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import sys

_REFUSED = (424, 434, 436)  # pidfd_send_signal, pidfd_open, close_range
_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _SECCOMP_MODE_FILTER = 22, 38, 2
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_ERRNO, _ALLOW = 0x50000, 0x7FFF0000


def on_old_kernel(command: list[str]) -> list[str]:
    return [sys.executable, __file__, *command]


def _install_filter() -> None:
    program = [(_LOAD, 0, 0, 0)]
    for number in _REFUSED:
        program += [(_JUMP_IF_EQUAL, 0, 1, number), (_RETURN, 0, 0, _ERRNO | errno.ENOSYS)]
    program.append((_RETURN, 0, 0, _ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    prctl, zero = ctypes.CDLL(None, use_errno=True).prctl, ctypes.c_ulong(0)
    if prctl(_PR_SET_NO_NEW_PRIVS, ctypes.c_ulong(1), zero, zero, zero) or prctl(
        _PR_SET_SECCOMP, ctypes.c_ulong(_SECCOMP_MODE_FILTER), header
    ):
        raise OSError(ctypes.get_errno(), "cannot install a seccomp filter")


if __name__ == "__main__":
    _install_filter()
    os.execv(sys.argv[1], sys.argv[1:])
