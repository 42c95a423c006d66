"""Make `torch.distributed.pipelining` schedules reusable after an interrupted step.

A schedule clears some of its state only as a step proceeds. Without this patch, the next step would run backward from
the losses of the interrupted one, or refuse to receive a micro-batch again. A recovery has ended all communication
of the interrupted step by then, so nothing writes to the buffers that are dropped here.
"""

from __future__ import annotations

import functools
import itertools
import sys
from typing import Any

SCHEDULES = "torch.distributed.pipelining.schedules"
LOSSES = "_internal_losses"
# Containers that a complete step leaves empty. Not every schedule or release has each.
SCHEDULE_LEFTOVERS = (LOSSES, "fwd_recv_ops", "bwd_recv_ops", "unshard_ops", "unsharded_stages")
STAGE_RECEIVES = ("args_recv_info", "grad_recv_info")
INTERRUPTED = "_keepstep_interrupted"


def patch_pipeline_schedules() -> None:
    """Patch schedules to discard an interrupted step before the next, if the script has imported them."""
    module: Any = sys.modules.get(SCHEDULES)
    if module is None:
        return
    for kind in (module.PipelineScheduleSingle, module.PipelineScheduleMulti):
        if not hasattr(kind.step, "__wrapped__"):
            kind.step = _repeatable(kind.step)


def _repeatable(original: Any) -> Any:
    @functools.wraps(original)
    def step(schedule: Any, *args: Any, **kwargs: Any) -> Any:
        if vars(schedule).pop(INTERRUPTED, False):
            _discard_step(schedule)
        try:
            return original(schedule, *args, **kwargs)
        except BaseException:
            vars(schedule)[INTERRUPTED] = True
            raise

    return step


def _discard_step(schedule: Any) -> None:
    for name in SCHEDULE_LEFTOVERS:
        getattr(schedule, name, []).clear()
    for stage in getattr(schedule, "_stages", None) or [getattr(schedule, "_stage", None)]:
        for name in STAGE_RECEIVES:
            for receive in itertools.chain.from_iterable(getattr(stage, name, {}).values()):
                # Earlier releases have no such method, and use the same buffers in every step.
                if hasattr(receive, "take_buffer") and receive.buffer is not None:
                    receive.take_buffer()
