"""Whether a process's groups may communicate, which depends on the training thread's location and on failures.

The first failure aborts all groups at once.
"""

from __future__ import annotations

import enum
import os
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING

from keepstep.wire.memory.flight_recorder import FlightRecorder
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.groups.work import WaitTimer

if TYPE_CHECKING:
    from keepstep.worker.groups.gloo import GlooFabric

_statuses: weakref.WeakSet[GroupStatus] = weakref.WeakSet()


class ScriptPlace(enum.StrEnum):
    """The training thread's location in the script, which determines whether collectives are allowed."""

    SETUP = "setup"
    STEP = "step"
    AFTER_BARRIER = "after the commit barrier"
    ASIDE = "aside"
    OUTSIDE = "outside a step"
    FINISH = "run.finish()"
    AFTER_BREAK = "after the loop"  # the script left it early, and has not passed the final barrier
    CLOSING = "closing"


ALLOWED = frozenset({ScriptPlace.SETUP, ScriptPlace.STEP, ScriptPlace.ASIDE, ScriptPlace.CLOSING})


def _disable_in_child() -> None:
    """Disable the groups in a forked child (a DataLoader worker), which has neither their threads nor the
    rank.
    """
    for status in list(_statuses):
        status.forked, status.open = True, False


os.register_at_fork(after_in_child=_disable_in_child)


class GroupStatus:
    """The state that all groups of this process share."""

    def __init__(self, world_size: int) -> None:
        self.world_size = world_size
        self.place = ScriptPlace.SETUP
        self.warming_up = False
        self.aborted = False
        # Observe mode, or protection off: failures reach the script, as without Keepstep.
        self.observing = False
        self.failed = ""  # what failed since the last commit, when observing
        self.forked = False  # this is a child of the training process
        self.open = False  # the fast path: live, healthy, and collectives are allowed here
        self.collectives = self.aborted_collectives = 0
        self.faked_collectives = 0  # in transparent mode's warm-up
        self.waits = WaitTimer()
        self.segment: WorkerSegment | None = None
        self.flight_recorder: FlightRecorder | None = None
        self.fabric: GlooFabric | None = None
        self.on_failure: Callable[[str], None] = lambda reason: None
        self.on_aborted: Callable[[bool], None] = lambda lost: None
        # Each mode answers these for the thread of `StallWatch`.
        self.any_pending: Callable[[], bool] = lambda: False
        self.can_retry: Callable[[], bool] = lambda: False  # in a new generation, without a restart
        _statuses.add(self)

    def set_state(
        self, *, place: ScriptPlace | None = None, warming_up: bool | None = None, aborted: bool | None = None
    ) -> None:
        """Update the given fields and recompute the fast-path flag."""
        if place is not None:
            self.place = place
        if warming_up is not None:
            self.warming_up = warming_up
        if aborted is not None:
            self.aborted = aborted
            self.on_aborted(aborted)
            if not aborted:
                self.aborted_collectives = 0
        self.open = not self.warming_up and not self.aborted and self.place in ALLOWED

    def abort(self, reason: str, *, report: bool = True) -> None:
        """Make collectives return without communicating. Notifies the session the first time."""
        if self.observing and report:
            if not self.failed:
                self.failed = reason
                self.on_failure(reason)
            return
        first = not self.aborted
        self.set_state(aborted=True)
        if first and report:
            self.on_failure(reason)

    def follow(self, fabric: GlooFabric) -> None:
        """Switch to `fabric` for inner groups, and release their waiters once it has quiesced."""
        if self.fabric is not None:
            self.fabric.is_replaced = True
        self.fabric = fabric
        fabric.on_quiesced = lambda: self._free(fabric)
        fabric.on_hangup = self._on_hangup

    def _on_hangup(self, host: str) -> bool:
        """Handle a peer's hangup, and return False to be called again later.

        A collective could block forever, so the groups are aborted where one may run. Elsewhere a peer's
        exit need not be a failure.
        """
        place = self.place
        if place is ScriptPlace.SETUP and self._all_completed():
            return False  # a script with its own loop exits here, one rank at a time
        if place in ALLOWED and place is not ScriptPlace.CLOSING:
            self.abort(f"lost the connection to a rank at {host}")
        return place in ALLOWED

    # Model-aware mode tracks its running collectives here, and overrides these methods.

    def drain(self) -> None:
        """After an abort, wait until no old collective can write to a reused buffer."""

    def detach(self) -> None:
        """Drop all inner groups."""

    def _all_completed(self) -> bool:
        return True

    def _free(self, fabric: GlooFabric) -> None:
        """Unblock C++ code that waits for a collective of `fabric`, which has quiesced."""
