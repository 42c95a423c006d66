"""Carries the native state of `DeepSpeedCPUAdam`, the optimizer of ZeRO's CPU offload, to a replacement.

Its C++ object multiplies the powers of the betas step by step, and uses `pow` when the step jumps or the betas change.
The two round differently, and the powers can be neither read nor set. So the calls that led to them are summarized in
an attribute of the optimizer, which snapshots, replicas and checkpoints carry like any other. If a restore has changed
that attribute, the next update first repeats those calls on a scratch tensor.
"""

from __future__ import annotations

import array
import functools
import weakref
from collections.abc import Callable
from types import ModuleType
from typing import Any

import torch
from torch.optim import Optimizer

from keepstep.patching.patches import Patches
from keepstep.transparent.tensors import findings

# The betas, the first and last of the consecutive steps with them, and the latest step with several calls, or 0.
# Older versions of DeepSpeed use `pow` for such a further call too.
_History = tuple[float, float, int, int, int]

_MODULE = "deepspeed.ops.adam.cpu_adam"
_ATTRIBUTE = "_keepstep_history"  # checkpoints store this name
_UPDATE_ARGUMENTS = 12

# The calls that each optimizer's C++ object has had in this process.
_applied: weakref.WeakKeyDictionary[Any, _History | None] = weakref.WeakKeyDictionary()


def install(module: ModuleType, patches: Patches) -> None:
    """Record the updates of each `DeepSpeedCPUAdam`."""
    patches.method(module.DeepSpeedCPUAdam, "__init__", functools.partial(_track, patches))
    findings.native_state_carriers.append(_is_carried)


def _is_carried(optimizer: Optimizer, module: ModuleType) -> bool:
    """Return whether a replacement gets the optimizer's state in `module`. A subclass may keep more there."""
    return (
        type(optimizer).__module__ == _MODULE
        and optimizer in _applied
        and module is vars(optimizer).get("ds_opt_adam")
    )


def _track(patches: Patches, original: Any, optimizer: Any, /, *args: Any, **kwargs: Any) -> None:
    original(optimizer, *args, **kwargs)
    if hasattr(optimizer, "opt_id") and _wrap_updates(getattr(optimizer, "ds_opt_adam", None), patches):
        _applied[optimizer] = None


@functools.cache
def _wrap_updates(kernels: Any, patches: Patches) -> bool:
    """Wrap the native module's update functions. Returns False if they are not the known ones."""
    update: Any = getattr(kernels, "adam_update", None)
    signature = str(update.__doc__).partition("\n")[0]  # as pybind11 writes it
    if signature.count(", arg") + 1 != _UPDATE_ARGUMENTS:
        return False
    for name, function in list(vars(kernels).items()):
        if name.startswith("adam_update"):
            patches.assign(kernels, name, functools.partial(_recorded_update, function, update))
    return True


def _recorded_update(function: Callable[..., Any], plain_update: Callable[..., Any], *args: Any) -> Any:
    opt_id, step, _, beta1, beta2 = args[:5]
    optimizer = next((known for known in _applied if known.opt_id == opt_id), None)
    if optimizer is None:
        return function(*args)
    history = vars(optimizer).get(_ATTRIBUTE)
    if history != _applied[optimizer]:
        _repeat(functools.partial(plain_update, opt_id), history)
    result = function(*args)
    _applied[optimizer] = vars(optimizer)[_ATTRIBUTE] = _extended(history, int(step), beta1, beta2)
    return result


def _extended(history: _History | None, step: int, beta1: float, beta2: float) -> _History:
    beta1, beta2 = array.array("f", (beta1, beta2))  # C++ compares them in single precision
    if history is not None and history[:2] == (beta1, beta2):
        first, last, repeated = history[2:]
        if step in (last, last + 1):
            return beta1, beta2, first, step, step if step == last else repeated
    return beta1, beta2, step, step, 0


def _repeat(update: Callable[..., Any], history: _History | None) -> None:
    """Bring a C++ object from any state to the one that `history` leads to."""
    rest = (1.0, 0.0, False, *torch.zeros(4, 1, dtype=torch.float32, device="cpu"))
    update(1, 0.0, -1.0, -1.0, *rest)  # no optimizer has these betas, so the next call uses `pow`
    if history is not None:
        beta1, beta2, first, last, repeated = history
        for step in range(first, last + 1):
            update(step, 0.0, beta1, beta2, *rest)
            if step == repeated:
                update(step, 0.0, beta1, beta2, *rest)
