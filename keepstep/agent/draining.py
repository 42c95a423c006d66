"""A node that is told to end, and lives a little longer: its ranks go elsewhere first, live.

The controller is asked for a drain; the node is drained when none of its living workers plays a rank any more.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from keepstep.agent.workers.membership import Announcements
from keepstep.agent.workers.pool import Workers
from keepstep.core.events import LeaveAnnounced
from keepstep.core.timeouts import DRAIN

LOOK_S = 0.05


class Draining:
    """One order to leave. `send(event)` tells the controller, `leave(reason)` ends the agent."""

    def __init__(
        self,
        workers: Workers,
        announcements: Announcements,
        send: Callable[[LeaveAnnounced], None],
        leave: Callable[[str], None],
    ) -> None:
        self.done = False  # no rank was played here any more when it left
        self._leave = leave
        self._workers = workers
        self._announcements = announcements
        self._send = send
        self._reason: str | None = None

    def tell_again(self, node: str) -> None:
        """The controller has forgotten it: the agent came back after a loss of the connection."""
        if self._reason is not None:
            self._send(LeaveAnnounced(node=node, reason=self._reason))

    def default_grace_s(self) -> float:
        """Enough time to migrate the slowest of this node's ranks."""
        needed_s = (DRAIN.timeout_s(worker.page.workload) for worker in self._workers.living())
        return round(max(needed_s, default=DRAIN.minimum_s))

    async def run(self, node: str, reason: str, grace_s: float) -> None:
        """Leave as soon as no rank is played here, after `grace_s` seconds all the same."""
        until_s = time.monotonic() + grace_s
        if not self.empty:
            self._reason = reason
            self.tell_again(node)
        while not self.empty and time.monotonic() < until_s:
            await asyncio.sleep(LOOK_S)
        self.done = self.empty
        self._leave(reason)

    @property
    def empty(self) -> bool:
        """Whether no living worker of this node belongs to the newest generation (a donor does, until it retires)."""
        newest = self._announcements.newest
        members = () if newest is None else newest.generation.members
        return not any(worker.number in members for worker in self._workers.living())
