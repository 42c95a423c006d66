"""Raises the agent's open file limit, since every worker of a job connects to the agent that hosts the store.

Workers keep the original limit.
"""

from __future__ import annotations

import contextlib
import resource

TARGET_OPEN_FILES = 65_536

_inherited: tuple[int, int] | None = None


def raise_open_files() -> None:
    """Raise the soft limit towards the hard limit at startup, ignoring failures."""
    global _inherited
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = TARGET_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, TARGET_OPEN_FILES)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        _inherited = _inherited or (soft, hard)


def restore_for_child(pid: int) -> None:
    """Give a new child process the limit that the agent was started with."""
    if _inherited is not None:
        with contextlib.suppress(OSError, ValueError):
            resource.prlimit(pid, resource.RLIMIT_NOFILE, _inherited)
