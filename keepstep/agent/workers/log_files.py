"""Worker log files. Workers write to them directly, so they never block on the agent."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

from keepstep.core import retention

STREAMS = ("stdout", "stderr")
_PUNCH_HOLE = 0x3  # FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE


def log_path(run_dir: Path, worker: int, stream: str, prefix: str = "worker") -> Path:
    """Return the path of a worker's log for `stream`."""
    return run_dir / "logs" / f"{prefix}-{worker}.{stream}"


def open_logs(run_dir: Path, worker: int, prefix: str = "worker") -> tuple[int, int]:
    """Open a worker's stdout and stderr logs in append mode, so that concurrent writers cannot overwrite
    data.
    """
    (run_dir / "logs").mkdir(parents=True, exist_ok=True)
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
    stdout = os.open(log_path(run_dir, worker, "stdout", prefix), flags, 0o600)
    try:
        return stdout, os.open(log_path(run_dir, worker, "stderr", prefix), flags, 0o600)
    except OSError:
        os.close(stdout)
        raise


def free_middle(path: str, end: int) -> None:
    """Free the disk space between a log's start and the offset `end`.

    The log keeps its size, so its writers, its index and the readers' cursors are not affected.

    Raises:
        OSError: If the file system cannot do that.
    """
    fallocate = ctypes.CDLL(None, use_errno=True).fallocate
    fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
    with open(path, "r+b") as file:
        if fallocate(file.fileno(), _PUNCH_HOLE, retention.LOG_START_BYTES, end - retention.LOG_START_BYTES):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def freed_range(path: Path) -> range:
    """Return the offsets that `free_middle` has freed."""
    try:
        with path.open("rb", buffering=0) as file:
            return range(retention.LOG_START_BYTES, file.seek(retention.LOG_START_BYTES, os.SEEK_DATA))
    except OSError:  # the log is shorter
        return range(0)


def tail(path: Path, limit: int) -> bytes:
    """Return the last `limit` bytes of a file, or empty bytes if it cannot be read."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - limit))
            return file.read(limit)
    except OSError:
        return b""
