"""Drains a node before it leaves the job.

The agent asks the controller to migrate the node's ranks. The node is drained once none of its live workers
runs a rank. The agent then still serves its mirrors until others have replaced them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from keepstep import clock
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.pool import NodeWorkers
from keepstep.core.events import LeaveAnnounced
from keepstep.core.timeouts import DRAIN

POLL_INTERVAL_S = 0.05


class NodeDrainer:
    """Runs one drain. `send(event)` notifies the controller and `leave(reason)` stops the agent."""

    def __init__(
        self,
        workers: NodeWorkers,
        announcements: AnnouncedMembership,
        send: Callable[[LeaveAnnounced], None],
        leave: Callable[[str], None],
        holds_mirrors: Callable[[], bool],
    ) -> None:
        self.done = False  # whether no rank ran here when the agent left
        # Whether that is because all had migrated. If every node gets the signal, they stop instead.
        self.has_migrated = False
        self._leave = leave
        self._holds_mirrors = holds_mirrors
        self._workers = workers
        self._announcements = announcements
        self._send = send
        self._reason: str | None = None

    def resend(self, node: str) -> None:
        """Send the drain request, if there is one. The controller forgets it when the connection is lost."""
        if self._reason is not None:
            self._send(LeaveAnnounced(node=node, reason=self._reason))

    def default_grace_s(self) -> float:
        """Return the time needed to migrate the slowest of this node's ranks, or to move its mirrors."""
        workloads = [worker.segment.workload for worker in self._workers.living()]
        if self._holds_mirrors() and (newest := self._announcements.newest) is not None:
            workloads.append(newest.workload)
        return round(max(map(DRAIN.timeout_s, workloads), default=DRAIN.minimum_s))

    async def run(self, node: str, reason: str, grace_s: float) -> None:
        """Leave the job once the node is drained, or after `grace_s` seconds."""
        until_s = clock.running_s() + grace_s
        members = self._members()
        donors = self._donors()
        if self._is_needed():
            self._reason = reason
            self.resend(node)
        while self._is_needed() and clock.running_s() < until_s:
            await asyncio.sleep(POLL_INTERVAL_S)
            donors |= self._donors()
        self.done = self.empty
        self.has_migrated = self.done and bool(members) and members <= donors
        self._leave(reason)

    def _is_needed(self) -> bool:
        return not self.empty or self._holds_mirrors()

    @property
    def empty(self) -> bool:
        """Whether no live worker here is in the latest generation. A donor counts until it retires."""
        return not self._members()

    def _members(self) -> set[int]:
        newest = self._announcements.newest
        members = () if newest is None else newest.generation.members
        return {worker.number for worker in self._workers.living() if worker.number in members}

    def _donors(self) -> set[int]:
        newest = self._announcements.newest
        return set() if newest is None else set(newest.generation.donors)
