"""Makes the schedules of `torch.distributed.pipelining` usable again after a step that was left half-way.

A schedule clears most of what it keeps when a step begins, but its losses only when one ends: the next step would go
backward from those of the lost one.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

SCHEDULES = "torch.distributed.pipelining.schedules"
LOSSES = "_internal_losses"


def begin_every_step_clean() -> None:
    """For a script that uses pipelines; for any other it does nothing, and imports nothing."""
    module: Any = sys.modules.get(SCHEDULES)
    if module is None:
        return
    for kind in (module.PipelineScheduleSingle, module.PipelineScheduleMulti):
        if not hasattr(kind.step, "__wrapped__"):
            kind.step = _clean(kind.step)


def _clean(original: Any) -> Any:
    @functools.wraps(original)
    def step(schedule: Any, *args: Any, **kwargs: Any) -> Any:
        getattr(schedule, LOSSES, []).clear()
        return original(schedule, *args, **kwargs)

    return step
