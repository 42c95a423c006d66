"""The timeouts of the script's process groups.

The backends never see them while collectives are logged: a survivor waits for as long as a recovery takes. Instead,
a rank that has waited too long says so in its shared-memory segment, and the controller decides what follows
(`keepstep.core.job.suspicions.timeouts`). It starts a recovery, or gives more time to a peer that Keepstep itself
holds up, such as a replacement. Otherwise the timeout expires.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Hashable
from typing import NamedTuple

from keepstep import clock
from keepstep.core.timeouts import TimeoutEffect
from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.connections.direct import DirectOperations
from keepstep.transparent.collectives.connections.handlers import may_catch_error
from keepstep.transparent.collectives.connections.link import GenerationGroups
from keepstep.transparent.collectives.groups import GroupTable
from keepstep.transparent.collectives.operations.calls import MESSAGES
from keepstep.transparent.collectives.operations.log import CollectiveLog
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.groups.cuda_group import NcclGroup

COMMIT_BARRIER, NEW_GROUP = "the commit barrier", "new_group()"
FIRST_CALL = "the first call"
LAUNCH = "the launch of a collective"


class Wait(NamedTuple):
    """Something that this rank waits for. `position` tells it from earlier waits in the same operation."""

    group: str
    operation: str
    limit_s: float
    position: Hashable = None


class TimeoutClock:
    """Times this rank's waits. Call `expired` a few times a second, from one thread.

    Attributes:
        blocked_in: The key of a group and COMMIT_BARRIER or NEW_GROUP, while the training thread waits there.
    """

    def __init__(
        self, log: CollectiveLog, direct: DirectOperations, table: GroupTable, segment: WorkerSegment
    ) -> None:
        self._log = log
        self._direct = direct
        self._table = table
        self._segment = segment
        self.blocked_in: tuple[str, str] | None = None
        self._since_s: dict[Wait, float] = {}
        self._overdue: Wait | None = None
        self._to_expire: Wait | None = None

    def expire(self) -> None:
        """Let the timeout that has passed take effect, if any. Any thread may call this."""
        self._to_expire = self._overdue

    def expired(self, link: GenerationGroups | None) -> Wait | None:
        """Return the wait whose timeout has expired, if any. Pass None while reconnecting, which stops the clock."""
        now_s, segment = clock.running_s(), self._segment
        waits = [] if link is None else self._waits(link)
        self._since_s = {wait: self._since_s.get(wait, now_s) for wait in waits}
        if (overdue := self._overdue) is not None:
            if overdue in self._since_s and overdue is not self._to_expire:
                return None
            self._overdue, segment.overdue_s = None, 0.0
            return None if self._since_s.pop(overdue, None) is None else overdue
        self._overdue = next((wait for wait in waits if now_s - self._since_s[wait] > wait.limit_s), None)
        if self._overdue is not None:
            segment.timeout_effect = self._effect(self._overdue)
            segment.overdue_s = self._overdue.limit_s
        return None

    def _effect(self, wait: Wait) -> TimeoutEffect:
        spec = self._table.specs.get(wait.group)
        if wait.operation != COMMIT_BARRIER:
            if spec is not None and spec.uses_nccl:
                return TimeoutEffect.EXITS
            # A gloo group cannot be used after a timeout, and no training goes on without the default group.
            frame = sys._current_frames().get(threading.main_thread().ident or 0)
            is_caught = spec is not self._table.world and may_catch_error(frame)
            return TimeoutEffect.IS_CAUGHT if is_caught else TimeoutEffect.RAISES
        # Without the barrier, this rank would wait for the late one in the next step's collective of all ranks.
        with self._log.lock:
            used = [*self._log.unlogged, *(name for name, one in self._log.channels.items() if one.issued)]
        needs_all = spec is not None and any(len(channels.members(name)) == len(spec.ranks) for name in used)
        return TimeoutEffect.RAISES if needs_all else TimeoutEffect.ENDS_PROTECTION

    def _waits(self, link: GenerationGroups) -> list[Wait]:
        waits, position, limit_of = [], (link.generation.number, link.barriers), self._table.timeout_s
        if (blocked_in := self.blocked_in) is not None:
            waits.append(Wait(*blocked_in, limit_of(blocked_in[0]), position))
        waits += [
            Wait(one.group, one.name, limit_of(one.group), one.number) for one in self._direct.poll(link)
        ]
        # The first call on a communicator waits for its members before it is launched, also after each recovery.
        waits += [
            Wait(key, FIRST_CALL, limit_of(key), (position, inner.rendezvous_count))
            for key, inner in list(link.inners.items())
            if isinstance(inner, NcclGroup) and inner.in_rendezvous
        ]
        # NCCL connects an algorithm in its first launch, which then waits for the members. PyTorch does not time that.
        # A recovery's new communicators connect again, in operations that would have been timed under torchrun.
        if not link.generation.fresh:
            waits += [
                Wait(key, LAUNCH, limit_of(key), (position, inner.setup_began_s))
                for key, inner in list(link.inners.items())
                if isinstance(inner, NcclGroup) and inner.in_launch and not inner.connecting
            ]
        with self._log.lock:
            for channel in self._log.channels.values():
                if (entry := channel.next_pending()) is None or (work := entry.work) is None:
                    continue
                name = entry.call.name
                # gloo only times a send or a receive while it is waited for.
                if work.is_awaited or name not in MESSAGES or entry.call.device.type == "cuda":
                    limit_s = work.timeout_s or limit_of(entry.group)
                    waits.append(Wait(entry.group, name, limit_s, (position, entry.issued_at)))
        return waits
