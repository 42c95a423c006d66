"""Detect agents that miss their heartbeats.

All times leave out the controller's own pauses (`keepstep.clock`). Missing heartbeats alone do
not prove a failure; see `node_failure`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from keepstep.core.events import HeartbeatMissed, HeartbeatResumed

# Each agent sends four heartbeats per second, or fewer if that would exceed the total rate.
MIN_HEARTBEAT_S = 0.25
MAX_HEARTBEATS_PER_S = 2000
# A progress report costs the controller several times as much as a heartbeat.
MIN_PROGRESS_S = 0.2
MAX_PROGRESS_PER_S = 200
HEARTBEATS_MISSED = 4
DEFAULT_TIMEOUT_S = 1.0
REPEAT_S = 1.0
PROBE_TIMEOUT_S = 0.3


class HeartbeatSource(Protocol):
    """When a connected agent last sent a message, and its configured heartbeat interval."""

    @property
    def last_seen_s(self) -> float: ...

    @property
    def heartbeat_s(self) -> float: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class _Outage:
    last_s: float
    reported_s: float


def heartbeat_s(agents: int) -> float:
    """Return the heartbeat interval for a job with this many agents."""
    return max(MIN_HEARTBEAT_S, agents / MAX_HEARTBEATS_PER_S)


def progress_s(agents: int) -> float:
    """Return the progress report interval for a job with this many agents."""
    return max(MIN_PROGRESS_S, agents / MAX_PROGRESS_PER_S)


class HeartbeatMonitor:
    """Reports agents whose heartbeats are missing (repeated every second) or resumed.

    Args:
        timeout_s: The heartbeat timeout. At least four heartbeat intervals are always allowed.
    """

    def __init__(self, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        if not 0 < timeout_s < float("inf"):
            raise ValueError(f"heartbeat_timeout_s must be a finite number above 0, not {timeout_s}")
        self._timeout_s = timeout_s
        self._silent: dict[str, _Outage] = {}
        self._due_s = 0.0  # no agent can time out earlier

    def pause_s(self, now_s: float) -> float:
        """Return how long the caller may sleep before an agent can time out."""
        return max(0.0, self._due_s - now_s)

    def step(
        self, connected_nodes: Mapping[str, HeartbeatSource], now_s: float
    ) -> list[HeartbeatMissed | HeartbeatResumed]:
        """Check all connected agents and forget disconnected ones. `now_s` must not decrease."""
        self._silent = {node: silence for node, silence in self._silent.items() if node in connected_nodes}
        found: list[HeartbeatMissed | HeartbeatResumed] = []
        # There may be thousands of agents, nearly all healthy, so filter them in one pass.
        deadlines = {
            node: agent.last_seen_s + self._limit_s(agent) for node, agent in connected_nodes.items()
        }
        quiet = [node for node, until_s in deadlines.items() if until_s <= now_s]
        for node in dict.fromkeys([*quiet, *self._silent]):
            known, agent = self._silent.get(node), connected_nodes[node]
            if known is not None and agent.last_seen_s > known.last_s:
                del self._silent[node]
                found.append(HeartbeatResumed(node=node))
                continue
            silent_s = now_s - agent.last_seen_s
            if silent_s > self._limit_s(agent) and (known is None or now_s - known.reported_s >= REPEAT_S):
                self._silent[node] = _Outage(last_s=agent.last_seen_s, reported_s=now_s)
                found.append(HeartbeatMissed(node=node, silent_s=silent_s))
        # An agent that connects later cannot time out before a full timeout from now.
        self._due_s = now_s if self._silent else min((now_s + self._timeout_s, *deadlines.values()))
        return found

    def _limit_s(self, agent: HeartbeatSource) -> float:
        return max(self._timeout_s, HEARTBEATS_MISSED * agent.heartbeat_s)
