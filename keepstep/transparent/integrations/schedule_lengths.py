"""Names a schedule whose length differs between the script's setup and the script's own checkpoint.

A resize changes `len(loader)`, and with it such a length. The schedule is left as loaded: its right position depends
on whether the script's loop continues by epochs or by steps, which the scheduler does not show.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter
from keepstep.patching.patches import Patches
from keepstep.transparent import notices

_LENGTHS = ("total_steps", "T_max", "T_0", "total_iters", "total_size", "step_size", "milestones")
_ADVICE = (
    "If the number of ranks has changed len(loader), the schedule does not end with the last epoch. "
    "Step the new scheduler epoch * len(loader) times instead of loading it"
)


def _load(original: Callable[..., None], scheduler: Any, state_dict: dict[str, Any]) -> None:
    built = {name: value for name, value in vars(scheduler).items() if name in _LENGTHS}
    original(scheduler, state_dict)
    for name, length in built.items():
        if (loaded := getattr(scheduler, name)) != length:
            notices.add(
                f"{type(scheduler).__name__}.{name} is {length} in the script, but the script's own "
                f"checkpoint has set it to {loaded}. {_ADVICE}"
            )


def _load_lambda(original: Callable[..., None], scheduler: Any, state_dict: dict[str, Any]) -> None:
    original(scheduler, state_dict)
    factor = scheduler.lr_lambdas[0]
    # Any function but those of Transformers may have effects, and so must not get another call.
    if not isinstance(factor, functools.partial) or factor.func.__module__ != "transformers.optimization":
        return
    rate = float(scheduler.base_lrs[0] * factor(scheduler.last_epoch))
    saved = float(scheduler.get_last_lr()[0])
    if not math.isclose(rate, saved, rel_tol=1e-6):
        notices.add(
            f"LambdaLR has the rate {rate:g} at step {scheduler.last_epoch} in the script, but {saved:g} in "
            f"the script's own checkpoint. {_ADVICE}"
        )


def _install(module: ModuleType, patches: Patches) -> None:
    patches.method(module.LRScheduler, "load_state_dict", _load)
    patches.method(module.LambdaLR, "load_state_dict", _load_lambda)


SCHEDULE_WATCH = Adapter(
    module="torch.optim.lr_scheduler",
    targets=("LRScheduler.load_state_dict", "LambdaLR.load_state_dict"),
    install=_install,
    consequence="a schedule that keeps its old length after a resize is not reported",
)
