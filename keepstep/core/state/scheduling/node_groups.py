"""State of node groups, the ranks that started on one node. The rules are in `job.scheduling.node_groups`."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from keepstep.core.state.membership import Place, Worker

FAILURE_MEMORY_S = 86_400.0
NodeGroup = tuple[int, ...]


@dataclass(slots=True)
class NodeGroups:
    """What the controller remembers in order to keep each node group on one node.

    Attributes:
        by_rank: The groups of the first generation with the current size, filled on first use.
        detached: Ranks that a user has migrated away from their groups.
        last_failure: The worker that failed last on each slot, and when.
        avoided_until_s: Slots that are not quarantined, but are used only if there is no other. Each has a time
            for each of its reasons, "failure" and "symptom".
        started: The workers that were started for the ranks that are vacant now.
        split: A generation's number, and its groups that span several nodes.
        attempts_s: When migrations began that were to reunite a group.
        searched: The membership's version and the second at which nodes were last sought for split groups.
    """

    by_rank: dict[int, NodeGroup] = field(default_factory=dict)
    detached: set[int] = field(default_factory=set)
    last_failure: dict[Place, tuple[int, float]] = field(default_factory=dict)
    avoided_until_s: dict[Place, dict[str, float]] = field(default_factory=dict)
    started: set[int] = field(default_factory=set)
    split: tuple[int, list[NodeGroup]] = (-1, [])
    attempts_s: dict[NodeGroup, list[float]] = field(default_factory=dict)
    searched: tuple[int, int] = (-1, -1)

    def generation_started(self, *, fresh: bool) -> None:
        self.started.clear()
        if fresh:
            self.detached, self.attempts_s = set(), {}

    def assign(self, groups: Iterable[NodeGroup]) -> None:
        self.by_rank = {rank: group for group in groups for rank in group}

    def detach(self, rank: int) -> None:
        self.detached.add(rank)

    def invalidate_split(self) -> None:
        """Have the split groups determined again, although the generation is the same."""
        _, groups = self.split
        self.split = (-1, groups)

    def record_failure(self, worker: Worker, at_s: float, *, avoid: bool) -> None:
        self.last_failure[worker.node, worker.slot] = (worker.number, at_s)
        if avoid:
            reasons = self.avoided_until_s.setdefault((worker.node, worker.slot), {})
            reasons["failure"] = at_s + FAILURE_MEMORY_S

    def avoid_for_symptom(self, place: Place) -> None:
        self.avoided_until_s.setdefault(place, {})["symptom"] = math.inf

    def symptom_passed(self, place: Place) -> None:
        del self.avoided_until_s[place]["symptom"]

    def avoids(self, place: Place, now_s: float) -> bool:
        reasons = self.avoided_until_s.get(place)
        return reasons is not None and any(now_s < until_s for until_s in reasons.values())
