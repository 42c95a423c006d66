"""The end of a job, told to its agents: stop, and leave; they are waited for, but not for ever."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping

from keepstep.controller.agents.connection import AgentLink
from keepstep.core.actions import EndJob
from keepstep.exit_codes import EXIT_INTERNAL
from keepstep.wire.messages import Stop

FAREWELL_TIMEOUT_S = 15.0
HARD_FAREWELL_TIMEOUT_S = 3.0
SILENT_S = 5.0  # an agent that has not been heard for so long is not waited for: its network may be cut
LOOK_INTERVAL_S = 0.5
RETURN_S = 4.0  # longer than an agent rests between two looks for a controller that was away
BROKEN = EndJob(exit_code=EXIT_INTERNAL, reason="internal error")


def last_words(outlived: bool) -> str:
    """Of a controller that is broken. `outlived`: nodes and their workers go on without it."""
    alone = "the nodes go on alone, and keepstep status shows how to start it again"
    return f"Keepstep itself failed (its story is above): {alone if outlived else 'the job ends'}"


class Farewell:
    """Who is there, and whether they have left. `hard` is set once the job is to end at once.

    `away()`: nodes whose agents have not come back since this controller took the job up.
    """

    def __init__(self, links: Mapping[str, AgentLink], away: Callable[[], Collection[str]]) -> None:
        self.hard = asyncio.Event()
        self._links = links
        self._here: dict[str, float] = {}  # the nodes of all agents that were admitted, and when
        self._all_gone = asyncio.Event()
        self._away = away
        self._seen: set[str] = set()
        self._stop: Stop | None = None  # what all were told
        self._return_until_s = 0.0

    def came(self, node: str) -> None:
        """An agent was admitted."""
        self._here[node] = time.monotonic()
        self._seen.add(node)
        self._all_gone.clear()
        if self._stop is not None:
            self._links[node].send(self._stop)

    def awaited(self) -> set[str]:
        """Nodes that are still to hear of the job's end: they train, or hold spares, without a controller."""
        return {*self._away()} - self._seen

    def left(self, node: str) -> None:
        """Its connection ended, and no newer one has replaced it."""
        self._here.pop(node, None)
        if not self._here and not self.awaited():
            self._all_gone.set()

    async def see_off(self, end: EndJob | None) -> None:
        """Tell every agent to stop and wait until they have left; a second Ctrl-C makes it hard.

        Also those that are still being welcomed: they read it next. Who is away has a moment to come back.
        """
        hard = self.hard.is_set()
        if not hard and self.awaited():
            self._return_until_s = time.monotonic() + RETURN_S
            self._all_gone.clear()
        elif not self._here:
            return
        self._stop_all(end, hard)
        if not hard and not await self._gone_within(FAREWELL_TIMEOUT_S):
            self._stop_all(end, hard=True)
        await self._gone_within(HARD_FAREWELL_TIMEOUT_S)

    def _stop_all(self, end: EndJob | None, hard: bool) -> None:
        code, reason = (0, "") if end is None else (end.exit_code, end.reason)
        self._stop = Stop(hard=hard, exit_code=code, reason=reason)
        for node in self._here:
            self._links[node].send(self._stop)

    async def _gone_within(self, timeout_s: float) -> bool:
        """True when all agents that are heard have left. Returns early, False, when the stop becomes a hard one."""
        until_s = time.monotonic() + timeout_s
        gone = asyncio.create_task(self._all_gone.wait())
        hard = asyncio.create_task(self.hard.wait())
        waits = {gone} if self.hard.is_set() else {gone, hard}
        try:
            while not self._nobody_left() and (left_s := until_s - time.monotonic()) > 0:
                done, _ = await asyncio.wait(
                    waits, timeout=min(left_s, LOOK_INTERVAL_S), return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    break
        finally:
            for task in (gone, hard):
                task.cancel()
        return self._nobody_left()

    def _nobody_left(self) -> bool:
        now_s = time.monotonic()
        if now_s < self._return_until_s and self.awaited():
            return False
        heard_after_s = now_s - SILENT_S
        return not any(
            max(came_s, self._links[node].heard_s) > heard_after_s for node, came_s in self._here.items()
        )
