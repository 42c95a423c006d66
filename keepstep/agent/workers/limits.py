"""Raises the agent's open file limit, since every worker of a job connects to the agent that hosts the store.

Workers keep the original limit. This module also says when a job is too large for that limit, or for Keepstep.
"""

from __future__ import annotations

import contextlib
import resource

from keepstep.core.open_files import needed_open_files
from keepstep.system.linux import open_file_limits

TARGET_OPEN_FILES = 65_536
# The size of the simulation in benchmarks/large_job.py.
SUPPORTED_RANKS = 2048
SUPPORTED_NODES = 256

_inherited: tuple[int, int] | None = None


def size_warning(world_size: int, nodes: int) -> str | None:
    """Return a warning if the job is larger than Keepstep supports."""
    if world_size <= SUPPORTED_RANKS and nodes <= SUPPORTED_NODES:
        return None
    return (
        f"this job has {world_size:,} ranks with --nnodes {nodes}, but Keepstep is tested with at most "
        f"{SUPPORTED_RANKS:,} ranks and {SUPPORTED_NODES} nodes. Recoveries may be slow or fail: try one first"
    )


def insufficient_file_limit(world_size: int) -> int | None:
    """Return the hard limit if it is too low for the job. Agents and workers raise the soft one themselves."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return None if hard == resource.RLIM_INFINITY or hard >= needed_open_files(world_size) else hard


def open_files_warning(node: str, world_size: int) -> str | None:
    """Return a warning if the hard limit is too low for the job."""
    if (hard := insufficient_file_limit(world_size)) is None:
        return None
    needed = needed_open_files(world_size)
    return (
        f"{node} allows a process {hard:,} open files (ulimit -Hn), but a recovery of {world_size:,} ranks may need "
        f"{needed:,}. Have the hard limit raised, as with LimitNOFILE= for slurmd or the container runtime"
    )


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
        with contextlib.suppress(OSError):
            open_file_limits(pid, _inherited)
