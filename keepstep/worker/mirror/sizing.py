"""Choose the snapshot period, and predict a mirror's memory and traffic."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

PERIODS = (1, 2, 3, 6)
SLOTS = 6  # the number of trained groups is a multiple of this, so that each period divides it
_MEMORY_LIMIT = 2.9  # times the state; leaves room for small entries below the promised 3


@dataclass(frozen=True, slots=True)
class GroupSize:
    state_bytes: int
    gradient_bytes: int  # logged per step
    resent: bool = False  # whether it needs a new base at every step


@dataclass(frozen=True, slots=True)
class Estimate:
    period: int  # K: each step refreshes 1/K of the snapshot
    memory_bytes: int  # at its peak
    traffic_bytes: int  # per step, on average


def estimate(groups: Sequence[GroupSize], *, keeps_last_update: bool) -> Estimate:
    """Return the cost of the longest period that fits the memory limit, or else of the smallest mirror.

    Args:
        keeps_last_update: The mirror holds the previous step's gradients even for groups with a newer base.
    """
    costs = [_cost(groups, period, keeps_last_update) for period in PERIODS]
    limit_bytes = _MEMORY_LIMIT * sum(group.state_bytes for group in groups)
    fitting = [one for one in costs if one.memory_bytes <= limit_bytes]
    return min(fitting, key=lambda one: one.traffic_bytes) if fitting else min(costs, key=_memory)


def _memory(cost: Estimate) -> int:
    return cost.memory_bytes


def _cost(groups: Sequence[GroupSize], period: int, keeps_last_update: bool) -> Estimate:
    memory_bytes, traffic_bytes = [0] * period, 0
    for number, group in enumerate(groups):
        steps = 1 if group.resent else period
        changes = group.resent or group.gradient_bytes > 0
        traffic_bytes += group.gradient_bytes + (group.state_bytes // steps if changes else 0)
        for phase in range(period):
            age = (phase - number) % steps
            if age or not changes:
                memory_bytes[phase] += group.state_bytes + (age + 1) * group.gradient_bytes
            else:  # the old base and its log keep the previous step reachable
                logged = steps + keeps_last_update
                memory_bytes[phase] += 2 * group.state_bytes + logged * group.gradient_bytes
    return Estimate(period, max(memory_bytes), traffic_bytes)
