"""Sets the agents' heartbeat and progress intervals, and reports missed heartbeats.

The decision logic is in `keepstep.core.detection.heartbeats`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from keepstep import clock
from keepstep.controller.agents.connection import AgentLink
from keepstep.core.detection.heartbeats import HeartbeatMonitor, heartbeat_s, progress_s
from keepstep.core.events import Event
from keepstep.wire.identity import process_instance
from keepstep.wire.messages import AgentWelcome, JobSpec

TIMER_SLACK_S = 0.001
# An agent embedded in this process cannot fail on its own, so longer intervals leave more CPU to the ranks.
EMBEDDED_HEARTBEAT_S, EMBEDDED_PROGRESS_S = 1.0, 0.6
# Send an agent new intervals only if they grow by at least this factor.
UPDATE_FACTOR = 1.25


class Heartbeats:
    """Monitors the heartbeats of all agents. `run` passes heartbeat events to `put` until it is cancelled."""

    def __init__(
        self, links: Mapping[str, AgentLink], spec: JobSpec, put: Callable[[Event], None], timeout_s: float
    ) -> None:
        self._links = links
        self._spec = spec
        self._put = put
        self._min_progress_s = 0.0  # lower bound of the agents' progress intervals
        self._watch = HeartbeatMonitor(timeout_s)

    def welcome(self, link: AgentLink) -> AgentWelcome:
        """Build the welcome for a joining agent, and slow down the other agents if the job has outgrown their
        intervals.
        """
        agents = len(self._links)
        # Thousands may join in a row, so scan the others only when at least one needs an update.
        if self._min_progress_s * UPDATE_FACTOR < progress_s(agents):
            others = [other for other in self._links.values() if other is not link and other.connected]
            for other in others:
                if other.progress_s * UPDATE_FACTOR < progress_s(agents):
                    other.send(self._assign_intervals(other, agents))
            self._min_progress_s = min((other.progress_s for other in others), default=progress_s(agents))
        return self._assign_intervals(link, agents)

    async def run(self) -> None:
        while True:
            # Each wakeup takes CPU from local ranks, and checking thousands of links takes milliseconds.
            min_sleep_s = heartbeat_s(len(self._links)) / 4
            await asyncio.sleep(max(min_sleep_s, self._watch.pause_s(clock.running_s()) + TIMER_SLACK_S))
            connected = {node: link for node, link in self._links.items() if link.connected}
            for event in self._watch.step(connected, clock.running_s()):
                self._put(event)

    def _assign_intervals(self, link: AgentLink, agents: int) -> AgentWelcome:
        embedded = link.instance == process_instance()
        link.heartbeat_s = max(heartbeat_s(agents), EMBEDDED_HEARTBEAT_S if embedded else 0.0)
        link.progress_s = max(progress_s(agents), EMBEDDED_PROGRESS_S if embedded else 0.0)
        spec = self._spec
        return AgentWelcome(
            job=spec.job,
            world_size=spec.world_size,
            spec=spec,
            heartbeat_s=link.heartbeat_s,
            progress_s=link.progress_s,
        )
