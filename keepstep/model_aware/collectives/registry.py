"""The registry of a process's elastic groups and their pending collectives.

The training thread's location determines whether a collective is allowed. The first failure poisons all
groups at once. `keepstep.model_aware.collectives.process_group` defines how a poisoned group behaves.
"""

from __future__ import annotations

import enum
import os
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from keepstep.errors import UsageError
from keepstep.model_aware.collectives.replay_log import ReplayLog
from keepstep.model_aware.collectives.work import Operation, WaitTimer
from keepstep.wire.flight_recorder import FlightRecorder, GroupRecorder
from keepstep.wire.shared_memory import WorkerSegment

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

    from keepstep.worker.groups.barriers import NetworkBarrier
    from keepstep.worker.groups.gloo import GlooFabric


class Place(enum.StrEnum):
    """The training thread's location in the script, which determines whether collectives are allowed."""

    SETUP = "setup"
    STEP = "step"
    AFTER_BARRIER = "after the commit barrier"
    ASIDE = "aside"
    OUTSIDE = "outside a step"
    FINISH = "run.finish()"
    AFTER_BREAK = "after the loop"  # the script left it early, and has not passed the final barrier
    CLOSING = "closing"


ALLOWED = frozenset({Place.SETUP, Place.STEP, Place.ASIDE, Place.CLOSING})

_registries: weakref.WeakSet[GroupRegistry[Any]] = weakref.WeakSet()


def reject(reason: str) -> None:
    """Raise UsageError: the default way to handle what a recovery could not repeat."""
    raise UsageError(reason)


def _disable_in_child() -> None:
    """Disable the groups in a forked child (a DataLoader worker), which has neither their threads nor the
    rank.
    """
    for registry in list(_registries):
        registry.forked, registry.open = True, False


os.register_at_fork(after_in_child=_disable_in_child)


class Member(Protocol):
    """A process group, as the registry uses it."""

    ranks: list[int]
    flight_recorder: GroupRecorder | None
    inner: ProcessGroup | None
    network_barrier: NetworkBarrier | None


Group = TypeVar("Group", bound=Member)


class GroupRegistry(Generic[Group]):
    """All elastic groups of this process, and whether they may currently communicate."""

    def __init__(self, world_size: int) -> None:
        self.world_size = world_size
        self.members: list[Group] = []
        self.place = Place.SETUP
        self.solo = False
        self.poisoned = False
        self.observing = (
            False  # observe mode, or protection off: failures reach the script, as without Keepstep
        )
        self.failed = ""  # what failed since the last commit, when observing
        self.forked = False  # this is a child of the training process
        self.open = False  # the fast path: live, healthy, and collectives are allowed here
        self.collectives = self.poisoned_collectives = 0
        self.faked_collectives = 0  # in transparent mode's warm-up
        self.waits = WaitTimer()
        self.outstanding: deque[Operation] = deque()
        self.replay_log: ReplayLog | None = None
        self.segment: WorkerSegment | None = None
        self.flight_recorder: FlightRecorder | None = None
        self.fabric: GlooFabric | None = None
        self.connect_new: Callable[[Group], None] | None = None
        self.on_failure: Callable[[str], None] = lambda reason: None
        # These two raise UsageError, or turn protection off and return.
        self.on_unsupported: Callable[[str], None] = reject
        self.on_misplaced: Callable[[str, str], None] = lambda collective, reason: reject(reason)
        self.close_loop: Callable[[], None] = lambda: None
        self.on_setup_failure: Callable[[], None] = lambda: None
        self.on_poisoned: Callable[[bool], None] = lambda lost: None
        _registries.add(self)

    @property
    def in_aborted_step(self) -> bool:
        """Whether the training thread is in an aborted block, before its commit barrier."""
        return self.poisoned and not self.solo and self.place is Place.STEP

    @property
    def in_step(self) -> bool:
        """Whether a commit barrier will check what is computed now."""
        return self.place is Place.STEP

    @property
    def in_aside(self) -> bool:
        return self.place is Place.ASIDE

    def set_state(
        self, *, place: Place | None = None, solo: bool | None = None, poisoned: bool | None = None
    ) -> None:
        """Update the given fields and recompute the fast-path flag."""
        if place is not None:
            self.place = place
        if solo is not None:
            self.solo = solo
        if poisoned is not None:
            self.poisoned = poisoned
            self.on_poisoned(poisoned)
            if not poisoned:
                self.poisoned_collectives = 0
        self.open = not self.solo and not self.poisoned and self.place in ALLOWED

    def poison(self, reason: str, *, report: bool = True) -> None:
        """Make collectives return without communicating. Notifies the session the first time."""
        if self.observing and report:
            if not self.failed:
                self.failed = reason
                self.on_failure(reason)
            return
        first = not self.poisoned
        self.set_state(poisoned=True)
        if first and report:
            self.on_failure(reason)

    def add(self, group: Group) -> None:
        """Register a new group and connect it at once, because building a model runs collectives."""
        if self.place not in (Place.SETUP, Place.AFTER_BREAK, Place.CLOSING):
            # Only rank 0 runs the work of run.finish(), so a group made there could never connect.
            unsupported = reject if self.place is Place.FINISH else self.on_unsupported
            unsupported("dist.new_group() after the first step: create all groups before run.steps().")
        self.members.append(group)
        if self.flight_recorder is not None:
            group.flight_recorder = self.flight_recorder.add_group()
        if self.connect_new is not None and not self.solo:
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
                self.poison(failure)
        queue.append(operation)

    def finish_outstanding(self) -> bool:
        """Wait for all running collectives. Return False if the groups are poisoned."""
        if self.outstanding:
            began_ns = time.monotonic_ns()
            while self.outstanding:
                self.outstanding.popleft().wait()
            self.waits.end(began_ns)
        return not self.poisoned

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

    def follow(self, fabric: GlooFabric) -> None:
        """Switch to `fabric` for inner groups, and release their waiters once it has quiesced."""
        if self.fabric is not None:
            self.fabric.is_replaced = True
        self.fabric = fabric
        fabric.on_quiesced = lambda: self._free(fabric)
        fabric.on_hangup = self._on_hangup

    def _on_hangup(self, host: str) -> bool:
        """Handle a peer's hangup, and return False to be called again later.

        A collective could block forever, so the groups are poisoned where one may run. Elsewhere a peer's
        exit need not be a failure.
        """
        place = self.place
        if place is Place.SETUP and all(one.is_completed() for one in self.outstanding.copy()):
            return False  # a script with its own loop exits here, one rank at a time
        if place in ALLOWED and place is not Place.CLOSING:
            self.poison(f"lost the connection to a rank at {host}")
        return place in ALLOWED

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
