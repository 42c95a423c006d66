"""Carry a save request in the commit barrier, so that all ranks save the same step.

The barrier reduces one number with `max`: 0, or a number above the generation's. A planned switch has the highest
priority, because a migration target is waiting for it. A request that it hides is signaled again. Only the end of
protection exceeds it, after which nothing is saved or migrated, and a rehearsal or a NaN, after which the step
is not committed.
"""

from __future__ import annotations

import enum


class BarrierRequest(enum.IntEnum):
    """What the ranks do once this step is committed."""

    NONE = 0
    SAVE = 1
    SAVE_AND_STOP = 2


def encode(generation: int, planned: int, request: BarrierRequest) -> int:
    """Return a rank's contribution. `planned` is the planned generation that it signals, or 0."""
    if planned:
        return planned + BarrierRequest.SAVE_AND_STOP
    return generation + request if request else 0


def end_of_protection(generation: int) -> int:
    """Return the contribution that ends protection on all ranks. Only the next generation can be planned."""
    return encode(generation, generation + 1, BarrierRequest.NONE) + 1


def rehearsal_due(generation: int) -> int:
    """Return the contribution that makes all ranks wait for their restart, or else run the barrier again."""
    return end_of_protection(generation) + 1


def nan_found(generation: int) -> int:
    """Return the contribution that keeps all ranks from committing the step. It exceeds all others."""
    return rehearsal_due(generation) + 1


def decode(generation: int, reduced: int) -> tuple[int, BarrierRequest]:
    """Return the planned generation and the request in the barrier's result."""
    if reduced > generation + BarrierRequest.SAVE_AND_STOP:
        return reduced - BarrierRequest.SAVE_AND_STOP, BarrierRequest.NONE
    return 0, BarrierRequest(reduced - generation) if reduced else BarrierRequest.NONE
