"""Measures host memory for a drill, under the limits of the node and of its cgroups. Must not import torch."""

from __future__ import annotations

import sys
from pathlib import Path

from keepstep.core.drill_budget import mebibytes
from keepstep.system.host_memory import read_host_memory

# Of the headroom. A drill must give way before the agent deletes mirrors, which it does at a half.
STOP_SHARE = 0.75
_CHECK_EVERY_BYTES = 16 << 20


class NoRoomError(Exception):
    """The rank's node has run short of memory since the drill was planned."""


class GrowthCheck:
    """Checks a rank's copies for a drill as they grow, because the script's memory may grow at the same time."""

    def __init__(self) -> None:
        self._unchecked_bytes = 0

    def add(self, size_bytes: int) -> None:
        """Call before each copy. Raises NoRoomError."""
        self._unchecked_bytes += size_bytes
        if self._unchecked_bytes >= _CHECK_EVERY_BYTES:
            self._unchecked_bytes = 0
            if reason := reason_to_stop("the rank's node"):
                raise NoRoomError(reason)


def room_bytes() -> int:
    """Return how much more memory a drill may cause this node to use."""
    memory = read_host_memory()
    return max(0, memory.available_bytes - memory.headroom_bytes) if memory.total_bytes else sys.maxsize


def why_no_room(needed_bytes: int, purpose: str, node: str) -> str | None:
    """Return why `needed_bytes` do not fit, with the numbers, or None if they do."""
    if needed_bytes <= room_bytes():
        return None
    memory = read_host_memory()
    return (
        f"{purpose} needs {mebibytes(needed_bytes)} of host memory, but {node} has "
        f"{mebibytes(memory.available_bytes)} available of {mebibytes(memory.total_bytes)}, and "
        f"{mebibytes(memory.headroom_bytes)} must stay free. Give the job more memory"
    )


def reason_to_stop(node: str) -> str | None:
    """Return why a running drill must stop before the kernel ends a process, or None if it need not."""
    memory = read_host_memory()
    if not memory.total_bytes or memory.available_bytes >= memory.headroom_bytes * STOP_SHARE:
        return None
    return (
        f"it was stopped because {node} had only {mebibytes(memory.available_bytes)} of host memory "
        f"available of {mebibytes(memory.total_bytes)}. Give the job more memory"
    )


def own_bytes(*, peak: bool) -> int:
    """Return this process's private resident memory, now or at its peak."""
    try:
        lines = Path("/proc/self/status").read_text(encoding="ascii", errors="replace").splitlines()
    except OSError:
        return 0
    sizes = {words[0]: int(words[1]) << 10 for words in map(str.split, lines) if words[2:] == ["kB"]}
    shared_bytes = sizes.get("RssFile:", 0) + sizes.get("RssShmem:", 0)
    return max(0, sizes.get("VmHWM:" if peak else "VmRSS:", 0) - shared_bytes)
