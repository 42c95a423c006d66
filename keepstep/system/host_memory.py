"""Reads how much more memory this process can use, under the limits of the host and of its cgroups."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from keepstep.system.cgroups import own_cgroups

HEADROOM_SHARE = 0.1
MIN_HEADROOM_BYTES, MAX_HEADROOM_BYTES = 256 << 20, 32 << 30
MIN_CHECK_INTERVAL_S = 0.02
MAX_CHECK_INTERVAL_S = 0.25
_GROWTH_BYTES_PER_S = 16 << 30  # assumed for all ranks of a node that fill new pages at once

# The limit file, the usage file, and the prefix of the hierarchical counters in memory.stat.
_V2 = ("memory.max", "memory.current", "")
_V2_THROTTLE = ("memory.high", "memory.current", "")
_V1 = ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_")


@dataclass(frozen=True, slots=True)
class HostMemory:
    """The available and total memory under the tightest limit. Page cache counts as available, swap does not."""

    available_bytes: int
    total_bytes: int

    @property
    def headroom_bytes(self) -> int:
        """The memory that a new mirror, or a copy for a checkpoint, must leave to everything else."""
        return min(max(int(self.total_bytes * HEADROOM_SHARE), MIN_HEADROOM_BYTES), MAX_HEADROOM_BYTES)

    @property
    def check_interval_s(self) -> float:
        """The time until the next reading, for a process that must free memory before the script needs it."""
        exhausted_in_s = self.available_bytes / _GROWTH_BYTES_PER_S
        return min(max(exhausted_in_s, MIN_CHECK_INTERVAL_S), MAX_CHECK_INTERVAL_S)


def room_for_copies_bytes() -> int:
    """Return how much every rank on this node can copy to host memory at once. Unknown limits allow anything."""
    memory = read_host_memory()
    if not memory.total_bytes:
        return sys.maxsize
    ranks = max(1, int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
    return (memory.available_bytes - memory.headroom_bytes) // ranks


def has_room_for_copies(size_bytes: int) -> bool:
    """Return whether all ranks on this node can copy this much to host memory at once."""
    return size_bytes <= room_for_copies_bytes()


def read_host_memory(root: Path = Path("/")) -> HostMemory:
    """Return the current values. Nothing is available if /proc/meminfo cannot be read."""
    try:
        host = _counters(root / "proc/meminfo")
        available_bytes, total_bytes = host["MemAvailable:"] << 10, host["MemTotal:"] << 10
    except (OSError, ValueError, KeyError):
        return HostMemory(0, 0)
    host_bytes = total_bytes
    for folder, (limit_file, usage_file, prefix) in _cgroups(root):
        try:
            limit_bytes = int((folder / limit_file).read_text())
            if limit_bytes >= host_bytes:
                continue
            used_bytes = int((folder / usage_file).read_text())
            stat = _counters(folder / "memory.stat")
        except (OSError, ValueError):  # not mounted here, or "max"
            continue
        cache_bytes = stat.get(f"{prefix}inactive_file", 0) + stat.get(f"{prefix}active_file", 0)
        available_bytes = min(available_bytes, max(0, limit_bytes - used_bytes + cache_bytes))
        total_bytes = min(total_bytes, limit_bytes)
    return HostMemory(available_bytes, total_bytes)


def _counters(file: Path) -> dict[str, int]:
    return {name: int(value) for name, value, *_ in map(str.split, file.read_text().splitlines())}


def _cgroups(root: Path) -> Iterator[tuple[Path, tuple[str, str, str]]]:
    for cgroup in own_cgroups("memory", root):
        for files in (_V2, _V2_THROTTLE) if cgroup.is_v2 else (_V1,):
            yield cgroup.folder, files
