"""Fork a child that keeps its files open for a while after SIGKILL, as one does while a GPU's driver frees its memory.

A tracer, which is this file run as a program, holds the child at the start of its exit.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time

_PR_SET_PTRACER = 0x59616D61
_PTRACE_SEIZE = 0x4206
_PTRACE_O_TRACEEXIT = 0x40
_LIFETIME_S = 300
_libc = ctypes.CDLL(None, use_errno=True)


def fork_slow_child(delay_s: float) -> int:
    """Return the PID of a child in this process's group, whose exit takes `delay_s`."""
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        _libc.prctl(
            _PR_SET_PTRACER, ctypes.c_long(-1), 0, 0, 0
        )  # with Yama, only ancestors may trace otherwise
        os.write(writer, b"\n")
        signal.alarm(_LIFETIME_S)
        while True:
            signal.pause()
    os.read(reader, 1)
    command = [sys.executable, "-I", "-S", __file__, str(child), str(delay_s)]
    subprocess.run(command, env={}, check=True, start_new_session=True, timeout=60)
    os.close(reader)
    os.close(writer)
    return child


def _trace(child: int, delay_s: float) -> None:
    """Exit once a tracer is attached, which stays in the background."""
    reader, writer = os.pipe()
    if os.fork():
        os.close(writer)
        sys.exit(0 if os.read(reader, 1) else 1)
    if _libc.ptrace(_PTRACE_SEIZE, child, None, ctypes.c_void_p(_PTRACE_O_TRACEEXIT)):
        raise OSError(ctypes.get_errno(), "ptrace")
    os.write(writer, b"\n")
    os.closerange(0, 3)
    os.waitpid(child, 0)
    time.sleep(delay_s)


if __name__ == "__main__":
    _trace(int(sys.argv[1]), float(sys.argv[2]))
