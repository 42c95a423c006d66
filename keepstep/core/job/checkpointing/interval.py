"""The interval between checkpoints.

`auto` uses Young's formula, sqrt(2 x cost x mean time between failures). The only failures that count are those
that lost all state: Keepstep recovers from the others without a checkpoint.
"""

from __future__ import annotations

import math

from keepstep.core.checkpoints.types import CheckpointSpec
from keepstep.core.state.checkpoints import CheckpointState

MIN_AUTO_S, MAX_AUTO_S = 60.0, 4 * 3600.0
PRIOR_S = 24 * 3600.0  # the estimate begins with one loss in this much training
FIRST_RETRY_S, MAX_RETRY_S = 30.0, 1800.0


def interval_s(spec: CheckpointSpec, checkpoints: CheckpointState) -> float:
    """Return the time from the start of one save to the request for the next."""
    if spec.every_steps:
        return 0.0  # the rank waits for the step
    if spec.every_s:
        return spec.every_s
    newest = checkpoints.totals.newest or {}
    if "stall_s" not in newest:
        return MIN_AUTO_S  # to measure the cost
    between_losses_s = (checkpoints.trained_s + PRIOR_S) / (checkpoints.losses + 1)
    optimum_s = min(math.sqrt(2 * newest["stall_s"] * between_losses_s), MAX_AUTO_S)
    return max(optimum_s, MIN_AUTO_S, 2 * float(newest["seconds"]))  # the disk is idle half of the time


def retry_s(spec: CheckpointSpec, checkpoints: CheckpointState) -> float:
    """Return the delay after a failed save. It doubles with each failure, up to the interval."""
    factor = 2.0 ** min(checkpoints.failures_in_a_row - 1, 16)
    if spec.every_steps:
        return min(factor - 1, MAX_RETRY_S)
    return min(FIRST_RETRY_S * factor, interval_s(spec, checkpoints))
