"""Make `torch.distributed.pipelining` schedules reusable after an interrupted step.

A schedule clears most of its state when a step starts, but clears its losses only when a step ends. Without
this patch, the next step would run backward from the losses of the interrupted one.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

SCHEDULES = "torch.distributed.pipelining.schedules"
LOSSES = "_internal_losses"


def patch_pipeline_schedules() -> None:
    """Patch schedules to clear their losses before each step, if the script has imported them."""
    module: Any = sys.modules.get(SCHEDULES)
    if module is None:
        return
    for kind in (module.PipelineScheduleSingle, module.PipelineScheduleMulti):
        if not hasattr(kind.step, "__wrapped__"):
            kind.step = _clearing_losses(kind.step)


def _clearing_losses(original: Any) -> Any:
    @functools.wraps(original)
    def step(schedule: Any, *args: Any, **kwargs: Any) -> Any:
        getattr(schedule, LOSSES, []).clear()
        return original(schedule, *args, **kwargs)

    return step
