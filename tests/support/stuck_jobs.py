"""Keeps the stacks of a job that a test has given up on. It is on if PYTHONFAULTHANDLER is set, as in `make test-gpu`."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import psutil

from keepstep.tools.doctor.gpu.stuck_processes import abort_with_stacks


def save_stacks(processes: Sequence[psutil.Process], folder: Path, *, always: bool = False) -> None:
    """End the processes, and write where each of them was to `stuck.stacks.txt`."""
    if processes and (always or os.environ.get("PYTHONFAULTHANDLER")):
        (folder / "stuck.stacks.txt").write_text(abort_with_stacks(processes))
