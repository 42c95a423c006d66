"""Record the exit status in the shared-memory segment, for an agent that cannot get it from the kernel.

Python has no hook that sees the exit status (`raise SystemExit(3)` bypasses them all), but the C library
passes it to `on_exit` handlers. The handler here is libc's own `putw`, which writes the status into the
segment after the interpreter has shut down. A process killed by a signal writes nothing.
"""

from __future__ import annotations

import ctypes
import os

from keepstep.wire.memory.shared_memory import EXIT_STATUS_AT

_UNBUFFERED = 2
_file: ctypes.c_void_p | None = None  # the segment's file, positioned at the exit status


def install_status_writer(segment_path: str) -> bool:
    """Make every normal exit write its status to the segment. Return False if that is not possible."""
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "on_exit") or not hasattr(libc, "putw"):
        return False  # not glibc: the status stays unknown
    libc.fopen.restype = ctypes.c_void_p
    libc.fopen.argtypes = [ctypes.c_char_p, ctypes.c_char_p]
    libc.setvbuf.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int, ctypes.c_size_t]
    libc.fseek.argtypes = [ctypes.c_void_p, ctypes.c_long, ctypes.c_int]
    libc.fileno.argtypes = [ctypes.c_void_p]
    libc.on_exit.argtypes = [ctypes.c_void_p, ctypes.c_void_p]
    file = libc.fopen(os.fsencode(segment_path), b"r+e")  # e: closed on exec
    if not file:
        return False
    libc.setvbuf(file, None, _UNBUFFERED, 0)
    libc.fseek(file, EXIT_STATUS_AT, os.SEEK_SET)
    descriptor = int(libc.fileno(file))
    global _file
    _file = ctypes.c_void_p(file)

    def forget_in_child() -> None:
        """Discard the write in a forked child, which inherits the handler but is not the worker."""
        nothing = os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)
        os.dup2(nothing, descriptor, inheritable=False)
        os.close(nothing)

    os.register_at_fork(after_in_child=forget_in_child)
    return bool(libc.on_exit(ctypes.cast(libc.putw, ctypes.c_void_p), file) == 0)


def write_status(status: int) -> None:
    """Write `status` now. Call this before `os._exit`, which skips the C library's exit handlers."""
    if _file is not None:
        ctypes.CDLL(None).putw(status, _file)
