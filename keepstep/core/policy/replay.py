"""Replay recorded signals against a policy, without a job.

Each slot is assumed to run one rank, numbered in order of appearance unless the recording names the rank. A
migrated rank moves immediately to a new node of its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from keepstep.core.events import SignalSeen
from keepstep.core.policy.engine import AffectedRanks, Decision, PolicyEngine
from keepstep.core.policy.rules import Policy


def replay(
    policy: Policy, signals: Iterable[tuple[float, SignalSeen, int | None]]
) -> Iterator[tuple[float, Decision]]:
    """Yield (time, decision) pairs. `signals` holds (time in seconds, signal, rank or None if not recorded)."""
    engine = PolicyEngine(policy)
    places: dict[int, tuple[str, int]] = {}  # rank -> node, slot
    seen: set[tuple[str, int]] = set()
    for at_s, signal, named in signals:
        if signal.slot is not None:
            here = (signal.node, signal.slot)
            if named is not None:
                places = {rank: place for rank, place in places.items() if place != here}
                places[named] = here
            elif here not in seen:
                places[max(places, default=-1) + 1] = here
            seen.add(here)
        on_node = tuple(sorted(rank for rank, (node, _) in places.items() if node == signal.node))
        ranks = tuple(rank for rank in on_node if signal.slot in (None, places[rank][1]))
        decision = engine.judge(signal, AffectedRanks(ranks=ranks, node_ranks=on_node), at_s)
        if decision is None:
            continue
        engine.settle(decision, at_s)
        yield at_s, decision
        if not decision.refused:
            for rank in decision.ranks:
                places[rank] = (f"spare-{rank}", 0)
