"""Marks by which drills and starting spares let their agent lower their CPU priority, and the means to change it.

A mark is an empty file in the node's segment directory. A marked process leads its own session. With autogroup
(sched(7)), only the nice value of that session counts against the ranks, and any user may lower and restore it. In a
CPU cgroup, only those of the threads count, and restoring them takes a privilege. So both are set.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.system.process_start import start_ticks

DRILL, SPARE = "drill", "spare"
NORMAL, REDUCED, LOWEST = 0, 6, 19  # nice increments, for all, 27% and 1.5% of a rank's weight
_LEVELS = (NORMAL, REDUCED, LOWEST)
_PASSES = 5  # over all threads, since new ones may start during a pass
_MARK = re.compile(rf"background-({DRILL}|{SPARE})-(\d+)-(\d+)-(-?\d+)")


class ThreadSetting(NamedTuple):
    """Reads and writes a scheduling setting, given a thread id."""

    read: Callable[[int], Any]
    write: Callable[[int, Any], None]


NICE = ThreadSetting(partial(os.getpriority, os.PRIO_PROCESS), partial(os.setpriority, os.PRIO_PROCESS))


@dataclass(frozen=True, slots=True)
class BackgroundProcess:
    """A process with its descendants. No method raises.

    Attributes:
        kind: `DRILL` or `SPARE`.
        started: The start time in ticks since boot, used to detect PID reuse.
        nice: The normal nice value of its threads.
    """

    segment_dir: Path
    kind: str
    pid: int
    started: int
    nice: int

    @property
    def _path(self) -> Path:
        return self.segment_dir / f"background-{self.kind}-{self.pid}-{self.started}-{self.nice}"

    @property
    def exists(self) -> bool:
        return start_ticks(self.pid) == self.started

    def mark(self) -> None:
        """Let the agent lower the priority."""
        with contextlib.suppress(OSError):
            self._path.touch()

    def unmark(self) -> None:
        """Restore the priority, which the agent then leaves alone."""
        with contextlib.suppress(OSError):
            self._path.unlink()
        self.set_level(NORMAL, NORMAL)

    def set_level(self, session_level: int, thread_level: int) -> bool:
        """Set the nice increments, except where something else has set another value.

        Returns False if it must be repeated: without a privilege, ten sessions can be changed per second and machine.
        """
        if not self.exists:
            return True
        wanted = min(self.nice + thread_level, 19)
        others = {min(self.nice + level, 19) for level in _LEVELS} - {wanted}
        change_threads(self.pid, NICE, others, wanted)
        autogroup = Path(f"/proc/{self.pid}/autogroup")
        try:
            level = int(autogroup.read_text().rpartition(" ")[2])
            if level != session_level and level in _LEVELS and os.getsid(self.pid) == self.pid:
                autogroup.write_text(str(session_level))
        except (OSError, ValueError) as error:
            return not isinstance(error, BlockingIOError)
        return True


def mark(segment_dir: Path, kind: str, pid: int) -> BackgroundProcess:
    """Mark this process, or a child that it has just started."""
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    process = BackgroundProcess(segment_dir, kind, pid, start_ticks(pid) or 0, nice)
    process.mark()
    return process


def marked(segment_dir: Path) -> list[BackgroundProcess]:
    """Return the marked processes of a node, which may have exited."""
    try:
        matches = filter(None, map(_MARK.fullmatch, os.listdir(segment_dir)))
    except OSError:
        return []
    return [BackgroundProcess(segment_dir, match[1], *map(int, match.groups()[1:])) for match in matches]


@contextlib.contextmanager
def unmarked(segment_dir: Path, pid: int) -> Iterator[None]:
    """Give a process its normal priority within the block, because ranks wait for it."""
    found = [process for process in marked(segment_dir) if process.pid == pid]
    for process in found:
        process.unmark()
    try:
        yield
    finally:
        for process in found:
            process.mark()


def change_threads(pid: int, setting: ThreadSetting, old: Collection[Any], new: Any) -> None:
    """Give `new` to those threads of a process and its descendants whose setting is in `old`."""
    for _ in range(_PASSES):
        changed = False
        for thread in _threads_of(str(pid)):
            with contextlib.suppress(OSError):  # it has exited, or cannot be raised
                if (value := setting.read(thread)) in old and value != new:
                    setting.write(thread, new)
                    changed = True
        if not changed:
            return


def _threads_of(process: str) -> Iterator[int]:
    """Yield the thread ids of a process and all its descendants."""
    with contextlib.suppress(OSError):
        for task in list(Path("/proc", process, "task").iterdir()):
            yield int(task.name)
            with contextlib.suppress(OSError):  # the other threads still count
                for child in (task / "children").read_text().split():
                    yield from _threads_of(child)


def can_raise_priority() -> bool:
    """Return whether a thread's lowered priority can be raised again. Tested on a temporary thread."""
    allowed = [False]

    def attempt() -> None:
        before = os.getpriority(os.PRIO_PROCESS, 0)
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, 0, min(before + 1, 19))
            os.setpriority(os.PRIO_PROCESS, 0, before)
            allowed[0] = True

    thread = threading.Thread(target=attempt, name="keepstep-niceness")
    thread.start()
    thread.join()
    return allowed[0]
