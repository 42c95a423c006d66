"""Repeats the steps of learning rate schedulers, for a resume with new settings in either mode."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

from torch.optim.lr_scheduler import ChainedScheduler

from keepstep.errors import UsageError

#: The options that decide which state tensors an optimizer has, or on which device.
STRUCTURAL_OPTIONS = ("amsgrad", "centered", "fused", "capturable", "differentiable")


def position_of(scheduler: Any) -> int:
    """Return how many steps a scheduler has made."""
    if isinstance(scheduler, ChainedScheduler):
        return position_of(scheduler._schedulers[0])
    return int(getattr(scheduler, "last_epoch", 0))


def step_to(schedulers: Sequence[Any], positions: Sequence[int]) -> None:
    """Step each scheduler to its position. Those with different step counts take turns evenly.

    Raises:
        UsageError: If a scheduler is beyond its position, or raises an error.
    """
    counts = [end - position_of(scheduler) for scheduler, end in zip(schedulers, positions, strict=True)]
    if min(counts, default=0) < 0:
        raise UsageError("the setup has stepped a scheduler beyond its position in the checkpoint")
    rounds = max(counts, default=0)
    with warnings.catch_warnings(action="ignore"):  # that the optimizer has not stepped
        for done in range(rounds):
            for scheduler, count in zip(schedulers, counts, strict=True):
                try:
                    if (done + 1) * count // rounds > done * count // rounds:
                        scheduler.step()
                except Exception as error:  # the script's own code may run here
                    kind = type(scheduler).__name__
                    raise UsageError(
                        f"{kind} cannot repeat its {count} steps for the new settings: {error}"
                    ) from error
