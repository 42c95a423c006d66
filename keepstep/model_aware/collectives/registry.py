"""The registry of a process's elastic groups and their pending collectives.

`keepstep.model_aware.collectives.process_group` defines how an aborted group behaves.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

from keepstep.errors import UsageError
from keepstep.model_aware.collectives.replay_log import ReplayLog
from keepstep.model_aware.collectives.work import Operation
from keepstep.wire.memory.flight_recorder import GroupRecorder
from keepstep.worker.groups.cuda_work import DeviceWork
from keepstep.worker.groups.status import GroupStatus, ScriptPlace

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

    from keepstep.worker.groups.barriers import NetworkBarrier
    from keepstep.worker.groups.gloo import GlooFabric


def reject(reason: str) -> None:
    """Raise UsageError: the default way to handle what a recovery could not repeat."""
    raise UsageError(reason)


class RegisteredGroup(Protocol):
    """A process group, as the registry uses it."""

    ranks: list[int]
    flight_recorder: GroupRecorder | None
    inner: ProcessGroup | None
    network_barrier: NetworkBarrier | None
    waiting: bool


Group = TypeVar("Group", bound=RegisteredGroup)


class GroupRegistry(GroupStatus, Generic[Group]):
    """All elastic groups of this process, and their running collectives."""

    def __init__(self, world_size: int) -> None:
        super().__init__(world_size)
        self.members: list[Group] = []
        self.outstanding: deque[Operation] = deque()
        self.replay_log: ReplayLog | None = None
        self.connect_new: Callable[[Group], None] | None = None
        # These two raise UsageError, or turn protection off and return.
        self.on_unsupported: Callable[[str], None] = reject
        self.on_misplaced: Callable[[str, str], None] = lambda collective, reason: reject(reason)
        self.close_loop: Callable[[], None] = lambda: None
        self.on_setup_failure: Callable[[], None] = lambda: None
        self.interrupts_asides = False  # otherwise one runs until its next collective
        self.any_pending = self._any_pending
        self.can_retry = lambda: self.in_step or self.in_aside

    @property
    def in_aborted_step(self) -> bool:
        """Whether the training thread is in an aborted block before its commit barrier, or in an aside that must end."""
        is_inside = self.place is ScriptPlace.STEP or (self.interrupts_asides and self.in_aside)
        return self.aborted and not self.warming_up and is_inside

    @property
    def in_step(self) -> bool:
        """Whether a commit barrier will check what is computed now."""
        return self.place is ScriptPlace.STEP

    @property
    def in_aside(self) -> bool:
        return self.place is ScriptPlace.ASIDE

    def add(self, group: Group) -> None:
        """Register a new group and connect it at once, because building a model runs collectives."""
        if self.place not in (ScriptPlace.SETUP, ScriptPlace.AFTER_BREAK, ScriptPlace.CLOSING):
            # Only rank 0 runs the work of run.finish(), so a group made there could never connect.
            unsupported = reject if self.place is ScriptPlace.FINISH else self.on_unsupported
            unsupported("dist.new_group() after the first step: create all groups before run.steps().")
        self.members.append(group)
        if self.flight_recorder is not None:
            group.flight_recorder = self.flight_recorder.add_group()
        if self.connect_new is not None and not self.warming_up:
            self.connect_new(group)

    def ordinal(self, ranks: list[int]) -> int:
        """Return the number of existing groups with exactly these ranks. It is part of a group's key."""
        return sum(1 for group in self.members if group.ranks == ranks)

    def track(self, operation: Operation) -> None:
        """Add a running collective, and drop completed ones after checking them for failure."""
        queue = self.outstanding
        while queue and queue[0].is_completed():
            failure = queue.popleft().failure()
            if failure is not None:
                self.abort(failure)
        queue.append(operation)

    def finish_outstanding(self) -> bool:
        """Wait for all running collectives. Return False if the groups are aborted."""
        if self.outstanding:
            began_ns = time.monotonic_ns()
            while self.outstanding:
                self.outstanding.popleft().wait()
            self.waits.end(began_ns)
        return not self.aborted

    def find_failure(self) -> str | None:
        """Return the error of a failed collective in this step, if any. DDP may raise before Keepstep sees
        it.
        """
        for work in self.outstanding:
            failure = work.failure()
            if failure is not None:
                return failure
        return None

    def drain(self) -> None:
        """After an abort, wait until no old collective can write to a reused buffer."""
        while self.outstanding:
            self.outstanding.popleft().drain()

    def _all_completed(self) -> bool:
        return all(operation.is_completed() for operation in self.outstanding.copy())

    def _any_pending(self) -> bool:
        """Return whether a collective is running, and mark the others as complete in the flight recorder."""
        found = self.host_waits()
        for operation in self.outstanding.copy():
            if (work := operation.work) is None:
                continue
            if work.has_ended() if isinstance(work, DeviceWork) else work.is_completed():
                operation.note_end()
            else:
                found = True
        return found

    def host_waits(self) -> bool:
        return any(group.waiting for group in self.members)

    def _free(self, fabric: GlooFabric) -> None:
        waiting = self.outstanding.copy()
        if self.fabric is fabric:  # otherwise they belong to a newer fabric
            for work in waiting:
                work.free()

    def detach(self) -> None:
        """Drop all inner groups. Abort and drain them first, so that their destructors do not block."""
        for group in self.members:
            group.inner = group.network_barrier = None

    def __iter__(self) -> Iterator[Group]:
        return iter(self.members)
