"""The one rule that says when a live worker is killed, a node is given up, or a stalled step is repeated.

Detectors only report what they see. Silence may end by itself, and torchrun would then finish the job. So the rule
acts on silence only if being wrong costs no step, and only when the wait has cost as much as the recovery would.
A real failure then costs at most about twice its recovery, and about once if a spare warms up during the wait.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass
from typing import NamedTuple

# The victims of one disturbance are reported one after another, and they return one after another.
SETTLING_S = 3.0


class Symptom(enum.StrEnum):
    """The kinds of evidence. The ledger stores the values."""

    PROOF = "proof"  # an exit or an error
    STOPPED = "stopped"  # a worker in state T
    UNREACHABLE = "unreachable"  # a node
    STALLED = "stalled"  # a GPU, a collective or an interpreter without progress
    INACTIVE = "inactive"  # a running rank that the others wait for


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """A detector's report.

    Attributes:
        since_s: The last sign of life.
        minimum_s: The shortest silence that this detector can tell from normal operation.
    """

    symptom: Symptom
    since_s: float
    minimum_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitCosts:
    """The facts about the job that say how long a wait is worthwhile.

    Attributes:
        timeout_s: How long torchrun would wait, or the limit that the user has set in its place.
        lossless_since_s: Since when a recovery could begin and would lose no step, or None if that is not so.
        recovery_s: The expected duration of that recovery.
        nccl_retries_s: How long NCCL retransmits before it reports an error; 0 without NCCL.
        chosen_wait_s: The user's own choice of the wait before that recovery.
    """

    timeout_s: float
    lossless_since_s: float | None = None
    recovery_s: float = 0.0
    nccl_retries_s: float = 0.0
    chosen_wait_s: float | None = None


class ActionTime(NamedTuple):
    """When to act if the symptom lasts. With `is_timeout`, the job would fail then without Keepstep."""

    at_s: float
    is_timeout: bool = False


def when_to_act(observation: Observation, costs: WaitCosts) -> ActionTime:
    """Apply the rule. The result holds only as long as its arguments do, so callers must not store it."""
    if observation.symptom is Symptom.PROOF:
        return ActionTime(observation.since_s + observation.minimum_s)
    timeout = ActionTime(observation.since_s + costs.timeout_s, is_timeout=True)
    # The replacement of a running rank would only repeat its long operation.
    if observation.symptom is Symptom.INACTIVE or costs.lossless_since_s is None:
        return timeout
    # No retransmission helps a stopped process.
    retries_s = 0.0 if observation.symptom is Symptom.STOPPED else costs.nccl_retries_s
    wait_s = costs.chosen_wait_s or max(SETTLING_S, costs.recovery_s, retries_s)
    at_s = max(
        observation.since_s + max(wait_s, observation.minimum_s),
        costs.lossless_since_s + SETTLING_S,
    )
    return ActionTime(at_s) if at_s < timeout.at_s else timeout


def lossless_if(condition: bool) -> float | None:
    """Return `WaitCosts.lossless_since_s` for a caller that keeps no history."""
    return -math.inf if condition else None
