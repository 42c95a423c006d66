"""Worker log files. Workers write to them directly, so they never block on the agent."""

from __future__ import annotations

import os
from pathlib import Path

STREAMS = ("stdout", "stderr")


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


def tail(path: Path, limit: int) -> bytes:
    """Return the last `limit` bytes of a file, or empty bytes if it cannot be read."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - limit))
            return file.read(limit)
    except OSError:
        return b""
