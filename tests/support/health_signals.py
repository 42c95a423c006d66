"""What the default policy makes of a health source's signals."""

from __future__ import annotations

from keepstep.core.events import SignalSeen
from keepstep.core.policy.engine import AffectedRanks, PolicyEngine
from keepstep.core.policy.rules import Policy, PolicyAction


def actions(polls: list[list[SignalSeen]], every_s: float = 10.0) -> list[tuple[str, PolicyAction]]:
    """Return the default policy's actions for a node with one rank on each of two slots."""
    engine, found = PolicyEngine(Policy()), []
    for index, signals in enumerate(polls):
        for item in signals:
            ranks = (0, 1) if item.slot is None else (item.slot,)
            decision = engine.judge(item, AffectedRanks(ranks=ranks, node_ranks=(0, 1)), index * every_s)
            if decision is not None:
                engine.settle(decision, index * every_s)
                found.append((decision.rule.name, decision.action))
    return found


def warnings(signals: list[SignalSeen]) -> set[tuple[str, str]]:
    return {(item.device, item.kind) for item in signals if item.severity != "info"}
