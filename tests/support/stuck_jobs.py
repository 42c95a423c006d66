"""Keeps the stacks of a job that a test has given up on. It is on if PYTHONFAULTHANDLER is set, as in `make test-gpu`."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

import psutil

from keepstep.tools.doctor.gpu.stuck_processes import abort_with_stacks


def processes_with(**variables: str) -> list[psutil.Process]:
    """Return the processes that have these variables. Those of a fork server are not descendants of their launcher."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if variables.items() <= process.environ().items():
                found.append(process)
    return found


def save_stacks(processes: Sequence[psutil.Process], folder: Path, *, always: bool = False) -> None:
    """End the processes, and write where each of them was to `stuck.stacks.txt`."""
    if processes and (always or os.environ.get("PYTHONFAULTHANDLER")):
        (folder / "stuck.stacks.txt").write_text(abort_with_stacks(processes))
