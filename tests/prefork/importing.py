"""Starts the processes that import what others need: for the tests of a session, and for the jobs of a short benchmark."""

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
    """It ends when its stdin does, and says `ready` when it has imported everything."""
    return subprocess.Popen(
        [sys.executable, "-m", *module],
        env={**os.environ, "OMP_NUM_THREADS": "1"},  # as an agent sets it for its workers
        cwd=Path(__file__).parents[2],
        stdin=stdin,
        stdout=subprocess.PIPE,
    )


@contextlib.contextmanager
def importing(*module: str) -> Iterator[None]:
    """It runs until the end of the block."""
    with start(*module, stdin=subprocess.PIPE) as process:
        try:
            yield
        finally:
            process.kill()


@contextlib.contextmanager
def shared(folder: Path, *modules: tuple[str, ...]) -> Iterator[None]:
    """They run for all test processes of a session: whoever comes first starts them, and they end with the last."""
    folder.mkdir(exist_ok=True)
    users = folder / "users"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        first = not users.exists()
        if first:
            os.mkfifo(users)
        held = os.open(users, os.O_RDWR)
        if first:
            with users.open("rb") as until_all_have_left:
                started = [start(*module, stdin=until_all_have_left) for module in modules]
            for process in started:
                assert process.stdout is not None
                with process.stdout:
                    assert process.stdout.readline() == b"ready\n"
                process.returncode = 0  # it may outlive this process: nobody here waits for its end
    try:
        yield
    finally:
        os.close(held)
