"""Tells the agents to stop when the job ends, and waits a limited time for them to disconnect."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping

from keepstep import clock
from keepstep.controller.agents.connection import AgentLink
from keepstep.core.actions import EndJob
from keepstep.exit_codes import EXIT_INTERNAL
from keepstep.wire.messages import Stop

STOP_TIMEOUT_S = 15.0
HARD_STOP_TIMEOUT_S = 3.0
UNRESPONSIVE_S = 5.0  # do not wait for an agent that has sent nothing for this long: it may be partitioned
POLL_INTERVAL_S = 0.5
RECONNECT_WAIT_S = 4.0  # longer than an agent's interval between reconnection attempts
INTERNAL_ERROR_END = EndJob(exit_code=EXIT_INTERNAL, reason="internal error")


def crash_message(workers_may_outlive: bool) -> str:
    """Return the message for a controller crash. `workers_may_outlive` means that nodes and workers continue without it."""
    continuing = "the nodes continue without a controller; keepstep status shows how to restart it"
    return f"internal error in Keepstep (see the traceback above): {continuing if workers_may_outlive else 'the job is stopping'}"


class ShutdownCoordinator:
    """Tracks connected agents and stops them when the job ends. `hard` is set to stop immediately.

    `away()` returns the nodes whose agents have not reconnected since this controller resumed the job.
    """

    def __init__(self, links: Mapping[str, AgentLink], away: Callable[[], Collection[str]]) -> None:
        self.hard = asyncio.Event()
        self._links = links
        self._connected: dict[str, float] = {}  # node -> time at which its agent was admitted
        self._all_gone = asyncio.Event()
        self._away = away
        self._seen: set[str] = set()
        self._stop: Stop | None = None  # the message sent to all agents
        self._reconnect_deadline_s = 0.0

    def on_connected(self, node: str) -> None:
        """Register an admitted agent, and send it the stop message if the job is ending."""
        self._connected[node] = clock.running_s()
        self._seen.add(node)
        self._all_gone.clear()
        if self._stop is not None:
            self._links[node].send(self._stop)

    def awaited(self) -> set[str]:
        """Return the nodes that have not reconnected, and so still run workers without knowing that the job
        has ended.
        """
        return {*self._away()} - self._seen

    def left(self, node: str) -> None:
        """Record that a node's connection closed and was not replaced."""
        self._connected.pop(node, None)
        if not self._connected and not self.awaited():
            self._all_gone.set()

    async def stop_agents(self, end: EndJob | None) -> None:
        """Tell all agents to stop and wait for them to disconnect. A second Ctrl-C escalates to a hard stop.

        Agents that are still joining get the message after their welcome. Disconnected agents get `RECONNECT_WAIT_S`
        to reconnect.
        """
        hard = self.hard.is_set()
        if not hard and self.awaited():
            self._reconnect_deadline_s = clock.running_s() + RECONNECT_WAIT_S
            self._all_gone.clear()
        elif not self._connected:
            return
        self._stop_all(end, hard)
        if not hard and not await self._gone_within(STOP_TIMEOUT_S):
            self._stop_all(end, hard=True)
        await self._gone_within(HARD_STOP_TIMEOUT_S)

    def _stop_all(self, end: EndJob | None, hard: bool) -> None:
        code, reason = (0, "") if end is None else (end.exit_code, end.reason)
        self._stop = Stop(hard=hard, exit_code=code, reason=reason)
        for node in self._connected:
            self._links[node].send(self._stop)

    async def _gone_within(self, timeout_s: float) -> bool:
        """Return whether all responsive agents disconnected in time. Returns early if the stop becomes a hard
        stop.
        """
        until_s = clock.running_s() + timeout_s
        gone = asyncio.create_task(self._all_gone.wait())
        hard = asyncio.create_task(self.hard.wait())
        waits = {gone} if self.hard.is_set() else {gone, hard}
        try:
            while not self._all_disconnected() and (left_s := until_s - clock.running_s()) > 0:
                done, _ = await asyncio.wait(
                    waits, timeout=min(left_s, POLL_INTERVAL_S), return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    break
        finally:
            for task in (gone, hard):
                task.cancel()
        return self._all_disconnected()

    def _all_disconnected(self) -> bool:
        now_s = clock.running_s()
        if now_s < self._reconnect_deadline_s and self.awaited():
            return False
        responsive_after_s = now_s - UNRESPONSIVE_S
        return not any(
            max(connected_s, self._links[node].last_seen_s) > responsive_after_s
            for node, connected_s in self._connected.items()
        )
