"""Lowers the CPU priority of drills and starting spares while this node's ranks compute.

When the ranks wait, or other programs take most of a small machine, a lower priority would only benefit those
programs. The agent makes the changes, because a process that gets no CPU time cannot restore its own priority.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Collection
from pathlib import Path

from keepstep.agent.workers import procfs
from keepstep.wire.memory import background
from keepstep.wire.memory.background import DRILL, LOWEST, NORMAL, REDUCED, BackgroundProcess

BUSY_CORES = 1.0  # ranks that together use this many are computing
LOWEST_FOR_S = 60.0  # afterwards a drill gets enough to finish, even if no core is ever idle
_WINDOW_SAMPLES = 4
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class BackgroundPriorities:
    """Sets the priority of the processes that are marked with `keepstep.wire.memory.background`."""

    def __init__(self) -> None:
        self._reversible = background.can_raise_priority()
        self._usage: deque[tuple[float, dict[int, int]]] = deque(maxlen=_WINDOW_SAMPLES)
        self._since_s: dict[BackgroundProcess, float] = {}
        self._levels: dict[BackgroundProcess, int | None] = {}

    def update(
        self, segment_dir: Path, ranks: Collection[int], needed: Collection[int], now_s: float
    ) -> None:
        """Adjust the priorities. Call it several times per second.

        Args:
            ranks: The PIDs of this node's ranks.
            needed: The PIDs that must have their normal priority.
        """
        processes = background.marked(segment_dir)
        if not processes and not self._levels:
            self._usage.clear()
            return
        busy = self._cores_used(ranks, now_s) >= BUSY_CORES
        self._since_s = {process: self._since_s.get(process, now_s) for process in processes}
        for process, since_s in self._since_s.items():
            if not process.exists:
                process.unmark()
            elif not busy or process.pid in needed:
                self._set(process, NORMAL)
            else:
                young_drill = process.kind == DRILL and now_s - since_s < LOWEST_FOR_S
                self._set(process, LOWEST if young_drill else REDUCED)
        # Listed again, because a process may have restored its priority just before it was lowered here.
        for process in self._levels.keys() - background.marked(segment_dir):
            self._set(process, NORMAL)
            if self._levels[process] == NORMAL:
                del self._levels[process]

    def _set(self, process: BackgroundProcess, level: int) -> None:
        if level == NORMAL == self._levels.get(process):
            return
        # Without a way back, a future rank must keep its priority, and a drill enough to finish.
        limit = LOWEST if self._reversible else REDUCED if process.kind == DRILL else NORMAL
        self._levels[process] = level if process.set_level(level, min(level, limit)) else None

    def _cores_used(self, ranks: Collection[int], now_s: float) -> float:
        """Return the recent CPU usage of the ranks and their children, such as DataLoader workers."""
        children = b" ".join(procfs.read(pid, f"task/{pid}/children") or b"" for pid in ranks).split()
        ticks = {pid: stat.cpu_ticks for pid in (*ranks, *map(int, children)) if (stat := procfs.stat(pid))}
        self._usage.append((now_s, ticks))
        then_s, before = self._usage[0]
        spent = sum(count - before.get(pid, count) for pid, count in ticks.items())
        return spent / _TICKS_PER_S / (now_s - then_s) if now_s > then_s else 0.0
