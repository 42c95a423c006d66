"""The tasks that the training thread submits to a `ThreadPoolExecutor`, as part of the step segment that submits them.

A replacement submits them again. So if they end before the segment's commit point, their collectives can be logged
and their file operations journaled like those of the training thread. The commit point waits for them, but only
within an allowance: a task may be a long upload, or wait for a later step. Must not import torch.
"""

from __future__ import annotations

import collections
import os
import sys
import threading
import traceback
import weakref
from concurrent.futures import thread as thread_pools
from dataclasses import dataclass, field
from typing import Any

from keepstep import clock
from keepstep.patching.patches import Patches
from keepstep.transparent import notices
from keepstep.worker.process.forked_children import ThreadLocal

MAX_ALLOWANCE_S = 2.0
ALLOWANCE_SHARE = 0.02  # of the job's time
FREE_WAIT_S = 0.005  # at each commit point, for a short task that was submitted just before it
MAX_FUTILE_WAITS = 2

_SUBMITTING_MODULES = ("concurrent.futures.", "keepstep.patching.", __name__)
#: These know themselves how to recover their tasks, or report that they cannot.
untracked_modules = ["keepstep.", "torch.distributed.checkpoint."]

_LATE_WRITES = (
    "a task that {site} submits to a thread pool writes files and outlasts optimizer.step(), so a failure can lose "
    "or repeat its writes. Wait for its result before the next step"
)


@dataclass(eq=False, slots=True)
class SubmitSite:
    """A line that submits tasks.

    Attributes:
        allowance_s: How long commit points may still wait for its tasks. A wait for a collective can overdraw it.
        futile_waits: How many commit points in a row its tasks have outlasted.
    """

    name: str
    allowance_s: float = MAX_ALLOWANCE_S
    refilled_s: float = field(default_factory=clock.running_s)
    futile_waits: int = 0
    communicates: bool = False
    writes_files: bool = False

    @property
    def wait_limit_s(self) -> float:
        """How long the next commit point waits for its tasks."""
        if self.futile_waits >= MAX_FUTILE_WAITS and not self.communicates:
            return FREE_WAIT_S
        # One slow task must leave something for the next ones.
        return FREE_WAIT_S + max(0.0, self.allowance_s) / 2

    def refill(self) -> None:
        """Add the share of the time since the last call."""
        now_s = clock.running_s()
        earned_s = ALLOWANCE_SHARE * (now_s - self.refilled_s)
        self.allowance_s = min(MAX_ALLOWANCE_S, self.allowance_s + earned_s)
        self.refilled_s = now_s


@dataclass(eq=False, slots=True)
class ExecutorTask:
    """A task that is queued or running.

    Attributes:
        name: Equal for the task that a replacement submits in its place.
        is_in_segment: Whether a replacement would submit it again, if this rank were lost now.
    """

    site: SubmitSite
    name: str
    is_in_segment: bool


class _RunningTask(ThreadLocal):
    task: ExecutorTask | None = None


class TaskTracker:
    """The unfinished tasks of this process. Methods run on the training thread unless noted.

    It has no lock, because signal handlers submit tasks too. Other threads only remove entries from one dict.
    """

    def __init__(self) -> None:
        self._pid: int | None = None
        self._patches = Patches()
        self._sites: dict[str, SubmitSite] = {}
        self._submitted: collections.Counter[SubmitSite] = collections.Counter()  # in this segment
        # By the executor's work item, which is freed without having run if a shutdown cancels it.
        self._unfinished: dict[weakref.ref[Any], ExecutorTask] = {}
        self._running = _RunningTask()
        self._is_in_segment = True

    def install(self) -> None:
        """Track tasks from now on. On a Python without these internals, they count as any other thread."""
        work_item: Any = getattr(thread_pools, "_WorkItem", None)
        if self._pid is None and hasattr(work_item, "run") and hasattr(work_item, "__weakref__"):
            self._pid = os.getpid()
            self._patches.method(work_item, "__init__", self._on_submit)
            self._patches.method(work_item, "run", self._run)

    def uninstall(self) -> None:
        """Stop tracking for good. Any thread."""
        self._patches.remove()
        self._unfinished.clear()

    def _on_submit(self, original: Any, item: Any, /, *args: Any, **kwargs: Any) -> None:
        original(item, *args, **kwargs)
        if threading.current_thread() is not threading.main_thread() or os.getpid() != self._pid:
            return
        if (name := _submitting_line()) is None:
            return
        site = self._sites.get(name) or self._sites.setdefault(name, SubmitSite(name))
        site.refill()
        self._submitted[site] += 1
        task = ExecutorTask(site, f"{name}#{self._submitted[site]}", self._is_in_segment)
        self._unfinished[weakref.ref(item, self._forget)] = task

    def _run(self, original: Any, item: Any, /, *args: Any) -> Any:
        """Run a task and its future's callbacks, on a thread of the pool."""
        self._running.task = self._unfinished.get(weakref.ref(item))
        try:
            return original(item, *args)
        finally:
            self._running.task = None
            self._forget(weakref.ref(item))

    def _forget(self, item: weakref.ref[Any]) -> None:
        self._unfinished.pop(item, None)

    def current(self) -> ExecutorTask | None:
        """Return the task that the calling thread runs. Any thread."""
        return self._running.task

    def unfinished(self) -> list[ExecutorTask]:
        """Return the tasks of this and earlier segments that have not ended."""
        return list(self._unfinished.copy().values())

    def busy_sites(self) -> set[SubmitSite]:
        """Return the sites of this segment's unfinished tasks."""
        return {task.site for task in self.unfinished() if task.is_in_segment}

    def begin_segment(self) -> None:
        """Call after the update. A replacement skips that, so the optimizer's own tasks belong to no segment."""
        self._submitted.clear()
        self._is_in_segment = True

    def end_segment(self) -> None:
        """Call after the wait. The tasks that are left count as any other thread from now on."""
        late = self.busy_sites()
        for site in list(self._submitted):
            site.futile_waits = site.futile_waits + 1 if site in late else 0
        for task in self.unfinished():
            task.is_in_segment = False
            if task.site.writes_files:
                notices.add(_LATE_WRITES.format(site=task.site.name))
        self._is_in_segment = False


def _submitting_line() -> str | None:
    """Return the line that called `submit` or `map`, or None if its tasks are not tracked."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if not module.startswith(_SUBMITTING_MODULES):
            is_tracked = frame.f_code in tracked_functions or not module.startswith(tuple(untracked_modules))
            return f"{os.path.basename(frame.f_code.co_filename)}:{line}" if is_tracked else None
    return None


#: The code of Keepstep's own functions that submit tasks on behalf of the script.
tracked_functions: set[object] = set()
tasks = TaskTracker()
