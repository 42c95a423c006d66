"""Which agents have gone silent? Judged from when each was last heard, by whoever listens to them all.

The listener's own absence (stopped, starved, suspended) is nobody's silence: when it has not looked for a
while, every mark begins anew. Silence alone proves nothing; what follows from it is decided elsewhere.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from keepstep.core.events import HeartbeatLate, HeartbeatMissed, HeartbeatResumed

# 2,000 agents send 2,000 heartbeats a second at most; few agents, one every quarter of a second each.
FASTEST_HEARTBEAT_S = 0.25
MAX_HEARTBEATS_PER_S = 2000
# A report of steps costs its listener several times as much as a mere sign of life.
FASTEST_PROGRESS_S = 0.2
MAX_PROGRESS_PER_S = 200
HEARTBEATS_MISSED = 4
DEFAULT_TIMEOUT_S = 1.0
REPEAT_S = 1.0
# Others try for so long to reach a silent agent. Asked so much ahead, they have answered when its time is over.
ASKING_S = 0.3


class Heard(Protocol):
    """When a connected agent last said anything, and how often it was told to."""

    @property
    def heard_s(self) -> float: ...

    @property
    def heartbeat_s(self) -> float: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class _Silence:
    last_s: float
    told_s: float


def heartbeat_s(agents: int) -> float:
    """How often each of so many agents shall say that it is there."""
    return max(FASTEST_HEARTBEAT_S, agents / MAX_HEARTBEATS_PER_S)


def progress_s(agents: int) -> float:
    """How often each of so many agents shall say how far its workers are."""
    return max(FASTEST_PROGRESS_S, agents / MAX_PROGRESS_PER_S)


class SilenceWatch:
    """`step` takes all connected agents at one moment: who fell silent, who still is (once a second), who spoke.

    `timeout_s`: silence beyond it counts, and beyond four heartbeats. `largest_gap_s`: time between two
    steps beyond this was not watched. `doubt_s`: so much ahead of its silence an agent is doubted; 0: it is not.
    """

    def __init__(
        self, timeout_s: float = DEFAULT_TIMEOUT_S, largest_gap_s: float = 0.5, doubt_s: float = 0.0
    ) -> None:
        if not 0 < timeout_s < float("inf"):
            raise ValueError(f"heartbeat_timeout_s must be a finite number above 0, not {timeout_s}")
        self._timeout_s = timeout_s
        self._largest_gap_s = largest_gap_s
        self._doubt_s = doubt_s
        self._watched_since_s: float | None = None
        self._last_s: float | None = None
        self._silent: dict[str, _Silence] = {}
        self._doubted: dict[str, float] = {}  # node -> when it was last heard then
        self._due_s = 0.0  # nobody can fall silent before

    def pause_s(self, now_s: float) -> float:
        """How long nobody need look: until the first can have fallen silent, but half of the largest gap at most."""
        return max(0.0, min(self._due_s - now_s, self._largest_gap_s / 2))

    def is_early(self, now_s: float) -> bool:
        """Whether nobody can have fallen silent yet: then this look at the clock is as good as a `step`."""
        watching = self._last_s is not None and now_s - self._last_s <= self._largest_gap_s
        if not watching or now_s > self._due_s:
            return False
        self._last_s = now_s
        return True

    def step(
        self, heard: Mapping[str, Heard], now_s: float
    ) -> list[HeartbeatLate | HeartbeatMissed | HeartbeatResumed]:
        """Look at every connected agent; one that disconnects is forgotten. `now_s` never goes back."""
        if self._last_s is None or now_s - self._last_s > self._largest_gap_s:
            self._watched_since_s = now_s
        self._last_s = now_s
        assert self._watched_since_s is not None
        self._silent = {node: silence for node, silence in self._silent.items() if node in heard}
        found: list[HeartbeatLate | HeartbeatMissed | HeartbeatResumed] = []
        # Of thousands each is looked at once, and nearly all are well.
        marks = {node: agent.heard_s + self._limit_s(agent) - self._doubt_s for node, agent in heard.items()}
        quiet = [node for node, until_s in marks.items() if until_s <= now_s]
        for node in dict.fromkeys([*quiet, *self._silent]):
            known, agent = self._silent.get(node), heard[node]
            if known is not None and agent.heard_s > known.last_s:
                del self._silent[node]
                found.append(HeartbeatResumed(node=node))
                continue
            silent_s = now_s - max(agent.heard_s, self._watched_since_s)
            if silent_s > self._limit_s(agent) and (known is None or now_s - known.told_s >= REPEAT_S):
                self._silent[node] = _Silence(last_s=agent.heard_s, told_s=now_s)
                found.append(HeartbeatMissed(node=node, silent_s=silent_s))
            elif self._is_new_doubt(node, agent, silent_s):
                self._doubted[node] = agent.heard_s
                found.append(HeartbeatLate(node=node))
        # Whoever connects next has just been heard.
        self._due_s = (
            now_s if self._silent else min((now_s + self._timeout_s - self._doubt_s, *marks.values()))
        )
        return found

    def _is_new_doubt(self, node: str, agent: Heard, silent_s: float) -> bool:
        """Once in each silence, if at all."""
        known = node in self._silent or self._doubted.get(node) == agent.heard_s
        return self._doubt_s > 0 and not known and silent_s > self._limit_s(agent) - self._doubt_s

    def _limit_s(self, agent: Heard) -> float:
        return max(self._timeout_s, HEARTBEATS_MISSED * agent.heartbeat_s)
