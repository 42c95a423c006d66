"""How often agents shall say that they are there and how far, and who of them has fallen silent.

It reads the links and tells; whether anybody is silent is judged in the core.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Mapping

from keepstep.controller.agents.connection import AgentLink
from keepstep.core.detection.heartbeats import ASKING_S, SilenceWatch, heartbeat_s, progress_s
from keepstep.core.events import Event
from keepstep.wire.messages import AgentWelcome, JobSpec

A_MOMENT_S = 0.001
# An agent within this very process cannot fall silent alone, and the cores are the ranks'.
OWN_PACE_S, OWN_PROGRESS_S = 1.0, 0.6
# Agents are told of another pace only when it differs by so much from the one they know.
PACE_CHANGE = 1.25


class Heartbeats:
    """Over all of one controller's agents. `put` gets what silence_events has; `run` until cancelled."""

    def __init__(
        self, links: Mapping[str, AgentLink], spec: JobSpec, put: Callable[[Event], None], timeout_s: float
    ) -> None:
        self._links = links
        self._spec = spec
        self._put = put
        self._quickest_s = 0.0  # no agent was told to speak of its workers more often
        self._watch = SilenceWatch(timeout_s, doubt_s=min(ASKING_S, timeout_s / 2))

    def welcome(self, link: AgentLink) -> AgentWelcome:
        """What an agent is told when it joins. Others are told anew, should there be too many for their pace."""
        agents = len(self._links)
        # Thousands join one after the other: the rest are gone through only when it is too much for somebody.
        if self._quickest_s * PACE_CHANGE < progress_s(agents):
            others = [other for other in self._links.values() if other is not link and other.connected]
            for other in others:
                if other.progress_s * PACE_CHANGE < progress_s(agents):
                    other.send(self._pace(other, agents))
            self._quickest_s = min((other.progress_s for other in others), default=progress_s(agents))
        return self._pace(link, agents)

    async def run(self) -> None:
        while True:
            # Beside ranks that use every core each waking costs them; and of thousands each look costs milliseconds.
            least_s = heartbeat_s(len(self._links)) / 4
            await asyncio.sleep(max(least_s, self._watch.pause_s(time.monotonic()) + A_MOMENT_S))
            if self._watch.is_early(time.monotonic()):
                continue
            heard = {node: link for node, link in self._links.items() if link.connected}
            for event in self._watch.step(heard, time.monotonic()):
                self._put(event)

    def _pace(self, link: AgentLink, agents: int) -> AgentWelcome:
        own = link.pid == os.getpid()
        link.heartbeat_s = max(heartbeat_s(agents), OWN_PACE_S if own else 0.0)
        link.progress_s = max(progress_s(agents), OWN_PROGRESS_S if own else 0.0)
        spec = self._spec
        return AgentWelcome(
            job=spec.job,
            world_size=spec.world_size,
            spec=spec,
            heartbeat_s=link.heartbeat_s,
            progress_s=link.progress_s,
        )
