"""Kill a group of processes as a power cut would."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

import psutil


def cut_power(processes: Iterable[psutil.Process]) -> None:
    """Kill the processes so that none of them can react to the death of another.

    All are stopped first. Children die before their parents, because the kernel sends SIGHUP and SIGCONT to a stopped
    process group that loses its parent.
    """
    depths = {}
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.suspend()
            depths[process] = 0
    for process in depths:
        with contextlib.suppress(psutil.NoSuchProcess):
            depths[process] = len(process.parents())
    for process in sorted(depths, key=depths.__getitem__, reverse=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
