"""Replay recorded signals against a policy, without a job.

Each slot is assumed to run one rank, numbered in order of appearance unless the recording names the rank. A
migrated rank moves immediately to a new node of its own. The job consists of the nodes seen so far and a spare node.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator

from keepstep.core.events import SignalSeen
from keepstep.core.policy.engine import AffectedRanks, Decision, PolicyEngine
from keepstep.core.policy.rules import Policy


def replay(
    policy: Policy,
    signals: Iterable[tuple[float, SignalSeen, int | None]],
    advance: Callable[[], None] = lambda: None,
) -> Iterator[tuple[float, Decision]]:
    """Yield (time, decision) pairs, and call `advance` once per signal.

    `signals` holds (time in seconds, signal, rank or None if not recorded).
    """
    engine, ranks = PolicyEngine(policy), _Ranks()
    for at_s, signal, named in signals:
        advance()
        if signal.slot is not None:
            ranks.observe(signal.node, signal.slot, named)
        decision = engine.judge(signal, ranks.affected_by(signal), at_s)
        if decision is None:
            continue
        engine.settle(decision, at_s)
        yield at_s, decision
        if not decision.refused:
            for rank in decision.ranks:
                ranks.move(rank, f"spare-{rank}", 0)


class _Ranks:
    """Where each rank runs. No operation looks at another node's ranks."""

    def __init__(self) -> None:
        self._places: dict[int, tuple[str, int]] = {}
        self._nodes: defaultdict[str, dict[int, int]] = defaultdict(dict)  # node -> slot -> rank
        self._seen: set[tuple[str, int]] = set()
        self._next_rank = 0
        self._reporting: set[str] = set()

    def observe(self, node: str, slot: int, named: int | None) -> None:
        if named is not None or (node, slot) not in self._seen:
            self.move(self._next_rank if named is None else named, node, slot)
        self._seen.add((node, slot))

    def move(self, rank: int, node: str, slot: int) -> None:
        if (before := self._places.pop(rank, None)) is not None:
            del self._nodes[before[0]][before[1]]
        if (displaced := self._nodes[node].get(slot)) is not None:
            del self._places[displaced]
        self._places[rank], self._nodes[node][slot] = (node, slot), rank
        self._next_rank = max(self._next_rank, rank + 1)

    def affected_by(self, signal: SignalSeen) -> AffectedRanks:
        slots = self._nodes[signal.node]
        on_node = tuple(sorted(slots.values()))
        here = on_node
        if signal.slot is not None:
            here = (slots[signal.slot],) if signal.slot in slots else ()
        self._reporting.add(signal.node)
        return AffectedRanks(
            ranks=here, node_ranks=on_node, job_ranks=self._next_rank, job_nodes=len(self._reporting) + 1
        )
