"""Fit a learning rate schedule to epochs whose number of batches has changed with the world size or batch size.

A schedule that the script sizes by `len(loader)` takes its new length, and moves to the position from which it ends
with the last epoch. Any other schedule is left as it was saved.
"""

from __future__ import annotations

import contextlib
import math
import re
from typing import Any

from torch.optim.lr_scheduler import LambdaLR

from keepstep.model_aware.checkpointing.value_merge import ValueChange, merge
from keepstep.model_aware.loaders.epoch_split import EpochResize
from keepstep.model_aware.validation.update_inputs import schedulers_within

_RATE_KEY = re.compile(r"(^|_)lrs?$|eta_min|momentum")
_BEYOND_END = (ArithmeticError, LookupError, ValueError, AssertionError)
_END_FRACTION = 0.02  # of a schedule, over which its function is probed around the end


def with_new_lengths(old: Any, new: Any) -> Any | None:
    """Return a scheduler's old setup with the new one's shape but not its rates, or None if no length differs."""
    lengths = []

    def resolve(change: ValueChange) -> Any:
        if any(_RATE_KEY.search(str(key)) for key in change.path):
            return change.old
        if type(change.new) is int or change.path[-1] in ("total_size", "T_max"):
            lengths.append(change)
        return change.new

    merged = merge(ValueChange((), old, new, old), resolve)
    return merged if lengths else None


def counts_batches(position: int, resize: EpochResize) -> bool:
    """Whether a scheduler at `position` is stepped within epochs, and not once for each."""
    return position > resize.epoch or position == resize.old_done


def moved_position(position: int, resize: EpochResize) -> int:
    """Return the position at the same point of the epochs. A loop that ends at a step count keeps it."""
    if resize.new_total is None or not resize.old_done:
        return position
    return position * resize.new_done // resize.old_done


def has_resized_function(scheduler: Any, position: int, resize: EpochResize) -> bool:
    """Whether a loaded `LambdaLR` has a function of the new length. No state tells, as with Transformers' schedules."""
    if resize.new_total is None or not resize.old_done:
        return False
    remaining = position * resize.new_total // resize.old_done - position
    for part in schedulers_within([scheduler]):
        if not isinstance(part, LambdaLR) or part.last_epoch < 0:
            continue
        factor = part.lr_lambdas[0]
        try:
            rate = part.base_lrs[0] * factor(part.last_epoch)
        except _BEYOND_END:  # the old function reached that far
            return True
        if not math.isclose(rate, part.get_last_lr()[0], rel_tol=1e-6):
            return True
        with contextlib.suppress(*_BEYOND_END):
            # In a warm-up or a constant phase, both lengths give the same rate. Does it decay until the new end?
            end = part.last_epoch + remaining
            margin = math.ceil(end * _END_FRACTION) + 1
            if factor(end - margin) > abs(factor(end)) <= abs(factor(end + margin)):
                return True
    return False
