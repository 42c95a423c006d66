"""All elastic groups of one process: whether they may communicate now, and what they have under way.

Where the user's thread stands decides what a collective may do; the first failure poisons all groups at
once. What a poisoned group answers is `keepstep.trainer.distributed.process_group`'s business.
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
from keepstep.trainer.distributed.replay_log import Journal
from keepstep.trainer.distributed.work import Operation, Waits
from keepstep.wire.flight_recorder import GroupRing, Ring
from keepstep.wire.shared_memory import Page

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

    from keepstep.trainer.distributed.barriers import FarGate
    from keepstep.trainer.distributed.gloo import GlooFabric


class Place(enum.StrEnum):
    """Where the user's thread is: what a collective may do depends on it."""

    SETUP = "setup"
    STEP = "step"
    AFTER_GATE = "after the gate"
    ASIDE = "aside"
    OUTSIDE = "outside a step"
    LAST_WORK = "the work of run.finish()"
    AFTER_BREAK = "after the loop"  # the script left it early, and has not passed the final barrier
    CLOSING = "closing"


ALLOWED = frozenset({Place.SETUP, Place.STEP, Place.ASIDE, Place.CLOSING})

_registries: weakref.WeakSet[Groups[Any]] = weakref.WeakSet()


def reject(reason: str) -> None:
    """Raise UsageError: the default way to handle what a recovery could not repeat."""
    raise UsageError(reason)


def _leave_to_the_parent() -> None:
    """A forked process (a loader's worker) inherits the groups, but neither their threads nor the rank."""
    for registry in list(_registries):
        registry.forked, registry.open = True, False


os.register_at_fork(after_in_child=_leave_to_the_parent)


class Member(Protocol):
    """A process group, as the registry uses it."""

    ranks: list[int]
    ring: GroupRing | None
    inner: ProcessGroup | None
    far_gate: FarGate | None


Group = TypeVar("Group", bound=Member)


class Groups(Generic[Group]):
    """All elastic groups of this process, and whether they may communicate at this moment."""

    def __init__(self, world_size: int) -> None:
        self.world_size = world_size
        self.members: list[Group] = []
        self.place = Place.SETUP
        self.solo = False
        self.poisoned = False
        self.observing = (
            False  # mode observe, or protection off: a failure is the script's to see, as without Keepstep
        )
        self.failed = ""  # what failed since the last commit, when observing
        self.forked = False  # this is a child of the training process
        self.open = False  # the fast path: live, healthy, and in a place where collectives may be
        self.collectives = self.swallowed = 0
        self.waits = Waits()
        self.outstanding: deque[Operation] = deque()
        self.journal: Journal | None = None
        self.page: Page | None = None
        self.ring: Ring | None = None
        self.fabric: GlooFabric | None = None
        self.connect_new: Callable[[Group], None] | None = None
        self.on_failure: Callable[[str], None] = lambda reason: None
        # These two raise UsageError, or turn protection off and return.
        self.on_unsupported: Callable[[str], None] = reject
        self.on_misplaced: Callable[[str, str], None] = lambda collective, reason: reject(reason)
        self.close_loop: Callable[[], None] = lambda: None
        self.on_stranded: Callable[[], None] = lambda: None
        self.on_lost: Callable[[bool], None] = lambda lost: None
        _registries.add(self)

    @property
    def in_lost_step(self) -> bool:
        """Whether the user's thread is in a block before its gate, and what it computes there is void."""
        return self.poisoned and not self.solo and self.place is Place.STEP

    @property
    def in_step(self) -> bool:
        """Whether a commit barrier will check what is computed now."""
        return self.place is Place.STEP

    @property
    def in_aside(self) -> bool:
        return self.place is Place.ASIDE

    def settle(
        self, *, place: Place | None = None, solo: bool | None = None, poisoned: bool | None = None
    ) -> None:
        """Change the circumstances; recomputes the fast path."""
        if place is not None:
            self.place = place
        if solo is not None:
            self.solo = solo
        if poisoned is not None:
            self.poisoned = poisoned
            self.on_lost(poisoned)
            if not poisoned:
                self.swallowed = 0
        self.open = not self.solo and not self.poisoned and self.place in ALLOWED

    def poison(self, reason: str, *, complain: bool = True) -> None:
        """From now on collectives answer without communicating. Tells the session the first time."""
        if self.observing and complain:
            if not self.failed:
                self.failed = reason
                self.on_failure(reason)
            return
        first = not self.poisoned
        self.settle(poisoned=True)
        if first and complain:
            self.on_failure(reason)

    def add(self, group: Group) -> None:
        """A script made a group: connect it now (building a model communicates)."""
        if self.place not in (Place.SETUP, Place.AFTER_BREAK, Place.CLOSING):
            # Only rank 0 runs the work of run.finish(), so a group made there could never connect.
            unsupported = reject if self.place is Place.LAST_WORK else self.on_unsupported
            unsupported("dist.new_group() after the first step: make every group before run.steps().")
        self.members.append(group)
        if self.ring is not None:
            group.ring = self.ring.add_group()
        if self.connect_new is not None and not self.solo:
            self.connect_new(group)

    def ordinal(self, ranks: list[int]) -> int:
        """How many groups of exactly these ranks exist already: part of a group's key."""
        return sum(1 for group in self.members if group.ranks == ranks)

    def track(self, operation: Operation) -> None:
        """Remember a running collective; forget those that ended well."""
        queue = self.outstanding
        while queue and queue[0].is_completed():
            failure = queue.popleft().failure()
            if failure is not None:
                self.poison(failure)
        queue.append(operation)

    def finish_outstanding(self) -> bool:
        """Wait for every running collective; True when all of them succeeded and nothing is poisoned."""
        if self.outstanding:
            began_ns = time.monotonic_ns()
            while self.outstanding:
                self.outstanding.popleft().wait()
            self.waits.end(began_ns)
        return not self.poisoned

    def find_failure(self) -> str | None:
        """Why a collective of this step failed, if one did (DDP raises before we are asked)."""
        for work in self.outstanding:
            failure = work.failure()
            if failure is not None:
                return failure
        return None

    def drain(self) -> None:
        """After a cut: until no old collective can write into a reused buffer."""
        while self.outstanding:
            self.outstanding.popleft().drain()

    def follow(self, fabric: GlooFabric) -> None:
        """The inner groups are made by `fabric` from now on; when it is over, nobody waits for them."""
        if self.fabric is not None:
            self.fabric.is_left = True
        self.fabric = fabric
        fabric.on_over = lambda: self._free(fabric)
        fabric.on_hangup = self._miss

    def _miss(self, host: str) -> bool:
        """A peer is gone. Whoever is in a collective may wait for ever; elsewhere its end need not be a failure."""
        place = self.place
        if place is Place.SETUP and all(one.is_completed() for one in self.outstanding.copy()):
            return False  # a script with its own loop ends in this place, one rank after another
        if place in ALLOWED and place is not Place.CLOSING:
            self.poison(f"the connection to a rank at {host} has ended")
        return place in ALLOWED

    def _free(self, fabric: GlooFabric) -> None:
        waiting = self.outstanding.copy()
        if self.fabric is fabric:  # else these belong to a newer one
            for work in waiting:
                work.free()

    def detach(self) -> None:
        """Drop every inner group. Cut and drained first, its destructor takes no time."""
        for group in self.members:
            group.inner = group.far_gate = None

    def __iter__(self) -> Iterator[Group]:
        return iter(self.members)
