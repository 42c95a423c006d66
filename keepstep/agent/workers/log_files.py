"""Worker log files. Workers write to them directly, so they never block on the agent."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
from pathlib import Path

from keepstep.core import retention
from keepstep.system import private_files
from keepstep.system.linux import SEEK_DATA, check_result

STREAMS = ("stdout", "stderr")
_PUNCH_HOLE = 0x3  # FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
_fallocate = ctypes.CDLL(None, use_errno=True).fallocate
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


def log_path(run_dir: Path, worker: int, stream: str, prefix: str = "worker") -> Path:
    """Return the path of a worker's log for `stream`."""
    return run_dir / "logs" / f"{prefix}-{worker}.{stream}"


def log_paths(run_dir: Path, worker: int, prefix: str = "worker") -> list[Path]:
    """Return the paths of a worker's stdout and stderr."""
    return [log_path(run_dir, worker, stream, prefix) for stream in STREAMS]


def open_for_append(path: Path) -> int:
    """Open a private file so that concurrent writers cannot overwrite data."""
    return private_files.opener(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def append_whole(path: Path, data: bytes) -> int:
    """Append all of `data` or none of it, and return the file's size. Raises OSError."""
    descriptor = open_for_append(path)
    start = None
    try:
        try:
            written = os.write(descriptor, data)
            start = os.lseek(descriptor, 0, os.SEEK_CUR) - written  # unlike fstat, this asks no server
        finally:
            os.close(descriptor)  # NFS reports a full quota only here
        if written < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    except OSError:
        if start is not None:
            with contextlib.suppress(OSError):
                os.truncate(path, start)
        raise
    return start + written


def punch_hole(descriptor: int, start: int, end: int) -> None:
    """Free a part of a file, which then reads as zero bytes. Raises OSError."""
    check_result(_fallocate(descriptor, _PUNCH_HOLE, start, end - start))


def free_middle(path: str, end: int) -> None:
    """Free the disk space between a log's start and the offset `end`.

    The log keeps its size, so its writers, its index and the readers' cursors are not affected.

    Raises:
        OSError: If the file system cannot do that.
    """
    with open(path, "r+b") as file:
        punch_hole(file.fileno(), retention.LOG_START_BYTES, end)


def freed_range(path: Path) -> range:
    """Return the offsets that `free_middle` has freed."""
    try:
        with path.open("rb", buffering=0) as file:
            return range(retention.LOG_START_BYTES, file.seek(retention.LOG_START_BYTES, SEEK_DATA))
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
