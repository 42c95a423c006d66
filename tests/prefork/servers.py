"""Start prefork servers for a test session or a quick benchmark."""

from __future__ import annotations

import contextlib
import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO


def start(*module: str, stdin: int | IO[bytes]) -> subprocess.Popen[bytes]:
    """Start a server. It prints `ready` after its imports, and exits when its stdin closes."""
    return subprocess.Popen(
        [sys.executable, "-m", *module],
        env={**os.environ, "OMP_NUM_THREADS": "1"},  # as an agent sets it for its workers
        cwd=Path(__file__).parents[2],
        stdin=stdin,
        stdout=subprocess.PIPE,
    )


@contextlib.contextmanager
def running_server(*module: str) -> Iterator[None]:
    """Run a server for the duration of the block."""
    with start(*module, stdin=subprocess.PIPE) as process:
        try:
            yield
        finally:
            process.kill()


@contextlib.contextmanager
def shared_servers(folder: Path, *modules: tuple[str, ...]) -> Iterator[None]:
    """Share servers among all test processes. The first one starts them, and they exit after the last."""
    folder.mkdir(exist_ok=True)
    users = folder / "users"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        first = not users.exists()
        if first:
            os.mkfifo(users)
        held = os.open(users, os.O_RDWR)
        if first:
            with users.open("rb") as fifo:
                started = [start(*module, stdin=fifo) for module in modules]
            for process in started:
                assert process.stdout is not None
                with process.stdout:
                    assert process.stdout.readline() == b"ready\n"
                process.returncode = 0  # it may outlive this process, so do not wait for it
    try:
        yield
    finally:
        os.close(held)
