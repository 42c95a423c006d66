"""Reads when a process started. Together with its PID, that time identifies it."""

from __future__ import annotations

import os
import time

from keepstep.system.linux import CLOCK_BOOTTIME

_START_TIME_FIELD = 19  # of /proc/PID/stat, counted after the command name


def start_ticks(pid: int) -> int | None:
    """Return when a process started, in ticks since boot, or None if there is none with this PID."""
    try:
        return _read_start_ticks(pid)
    except (OSError, IndexError):
        return None


def process_age_ns() -> int:
    """Return the time since this process started, to within a tick. Raises OSError."""
    started_ns = _read_start_ticks("self") * 10**9 // os.sysconf("SC_CLK_TCK")
    return time.clock_gettime_ns(CLOCK_BOOTTIME) - started_ns


def process_start_ns() -> int:
    """Return the Unix time at which this process started. Raises OSError."""
    age_ns = process_age_ns()
    return time.time_ns() - age_ns


def _read_start_ticks(process: int | str) -> int:
    with open(f"/proc/{process}/stat", "rb") as file:
        # The command name is in parentheses, and may contain some itself.
        return int(file.read().rpartition(b")")[2].split()[_START_TIME_FIELD])
