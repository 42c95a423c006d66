"""Constants and a call of Linux that Python lacks if it was built for glibc 2.12, as conda-forge's 3.12.3 was.

The numbers are the same on every architecture that PyTorch supports.
"""

from __future__ import annotations

import ctypes
import os
import resource

CLOCK_BOOTTIME = 7
MADV_HUGEPAGE = 14
O_PATH = 0o10000000
O_TMPFILE = 0o20000000 | os.O_DIRECTORY
SEEK_DATA = 3

_Limits = ctypes.c_long * 2
_libc = ctypes.CDLL(None, use_errno=True)


def check_result(result: int) -> int:
    """Return the result of a C function that was loaded with `use_errno`, or raise its OSError."""
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


def open_file_limits(pid: int, new: tuple[int, int] | None = None) -> tuple[int, int]:
    """Return a process's soft and hard limit of open files, and then set them to `new`. Raises OSError."""
    old = _Limits()
    check_result(_libc.prlimit(pid, resource.RLIMIT_NOFILE, new and _Limits(*new), old))
    return old[0], old[1]
