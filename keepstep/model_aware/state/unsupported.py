"""Checks that reject unsupported models and optimizers before training starts."""

from __future__ import annotations

import functools
import types
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from torch import Tensor, nn
from torch.distributed import ProcessGroup
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import LBFGS, Optimizer
from torch.optim.swa_utils import AveragedModel

from keepstep.errors import UsageError
from keepstep.model_aware.state.containers import IMMUTABLE
from keepstep.worker.tensors.tensors import storage_key
from keepstep.worker.tensors.zero import is_zero

_EMPTY = types.CellType()


def check_module_has_state(name: str, module: nn.Module) -> None:
    """Raise UsageError for a module that has no parameters or buffers."""
    if next(module.parameters(), None) is None and next(module.buffers(), None) is None:
        raise UsageError(
            f"run.protect({name}=...): {type(module).__name__} has neither parameters nor buffers, so "
            "there is nothing to restore. Remove it from run.protect()."
        )


def check_per_rank_object(name: str, value: Any) -> None:
    """Raise UsageError for an object that cannot be per-rank state."""
    if isinstance(value, Optimizer):
        check_optimizer(name, value)
    if is_zero(value):
        raise UsageError(
            f"run.protect(per_rank={{{name!r}: ...}}): a ZeroRedundancyOptimizer cannot be per-rank state. "
            "Register it as run.protect(optimizer=...)."
        )


def check_optimizer(name: str, optimizer: Optimizer) -> None:
    """Raise UsageError for an optimizer whose step cannot be retried."""
    if isinstance(optimizer, LBFGS):
        raise UsageError(
            f"run.protect({name}=...): LBFGS is not supported. It evaluates the model several times "
            "per step, so the step cannot be retried. Use an optimizer with one evaluation per step."
        )
    if is_zero(optimizer) and getattr(optimizer, "_overlap_with_ddp", False):
        raise UsageError(
            f"run.protect({name}=...): ZeroRedundancyOptimizer(overlap_with_ddp=True) is not supported. It "
            "updates during backward, before all ranks reach the commit barrier. Use overlap_with_ddp=False."
        )


def _trained_by(optimizers: Mapping[str, Optimizer]) -> set[Any]:
    """Return the IDs and storage keys of the optimizers' parameters."""
    trained: set[Any] = set()
    for optimizer in optimizers.values():
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                trained |= {id(parameter), storage_key(parameter)}
    return trained


def check_buffers_registered(
    wrappers: Iterable[nn.Module], optimizers: Mapping[str, Optimizer], registered: Iterable[Tensor]
) -> None:
    """Raise UsageError if a registered optimizer trains a wrapped model whose buffers are not `registered`.

    Non-persistent buffers are exempt, because the script recreates them.
    """
    trained = _trained_by(optimizers)
    storages = {storage_key(tensor) for tensor in registered}
    for wrapper in wrappers:
        model = wrapper.module if isinstance(wrapper, DistributedDataParallel) else wrapper
        if not any(id(parameter) in trained for parameter in model.parameters()):
            continue
        for path, part in model.named_modules():
            for key, buffer in part.named_buffers(path, recurse=False):
                if (
                    key.rpartition(".")[2] in part._non_persistent_buffers_set
                    or storage_key(buffer) in storages
                ):
                    continue
                raise UsageError(
                    f"{key} is a buffer of the {type(model).__name__} being trained, but it is not "
                    "protected and would be lost if its rank failed. Register the model too: "
                    "run.protect(model=..., optimizer=...)."
                )


def check_shards_registered(wrappers: Iterable[nn.Module], registered: Iterable[Tensor]) -> None:
    """Raise UsageError for a sharded parameter that is not `registered`, such as a teacher's or a frozen one."""
    storages = {storage_key(tensor) for tensor in registered}
    for wrapper in wrappers:
        for name, parameter in wrapper.named_parameters():
            if isinstance(parameter, DTensor) and storage_key(parameter) not in storages:
                raise UsageError(
                    f"{name} of a {type(wrapper).__name__} is sharded but not protected, so a hot "
                    "spare would keep the shard of the rank that it was built as. Pass that model to "
                    "run.protect(), even if it is not trained."
                )


def check_hook_states_registered(wrappers: Iterable[nn.Module], registered: Collection[Any]) -> None:
    """Raise UsageError if a DDP communication hook has state that is not `registered`, such as PowerSGD's."""
    for wrapper in wrappers:
        for _, state in wrapper._comm_hooks if isinstance(wrapper, DistributedDataParallel) else ():
            if (
                type(state) in IMMUTABLE
                or isinstance(state, ProcessGroup)
                or any(state is one for one in registered)
            ):
                continue
            raise UsageError(
                f"The {type(state).__name__} of DDP's communication hook is not protected and would be "
                "lost if its rank failed. Register it with run.protect(per_rank=...), as a dict or an "
                "object with state_dict() and load_state_dict(), or use a stateless hook."
            )


def check_optimizers_registered(
    modules: Mapping[str, nn.Module], optimizers: Mapping[str, Optimizer]
) -> None:
    """Raise UsageError if a trainable parameter belongs to no registered optimizer."""
    trained = _trained_by(optimizers)
    for prefix, module in modules.items():
        if isinstance(module, AveragedModel):
            continue  # updated from another model, not by an optimizer
        for name, parameter in module.named_parameters(prefix):
            if not parameter.requires_grad or id(parameter) in trained or storage_key(parameter) in trained:
                continue
            raise UsageError(
                f"{name} is trainable, but no protected optimizer holds it, so its optimizer state "
                "would be lost in a failure. Pass its optimizer to run.protect(), or call "
                "requires_grad_(False) if it is not trained."
            )


def check_no_optimizer_in_backward(optimizers: Mapping[str, Optimizer]) -> None:
    """Raise UsageError if an optimizer steps during backward, before the gradients are known to be complete."""
    for name, optimizer in optimizers.items():
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                hooks = getattr(parameter, "_post_accumulate_grad_hooks", None) or {}
                if getattr(parameter, "_in_backward_optimizers", None) or any(
                    map(_steps_optimizer, hooks.values())
                ):
                    raise UsageError(
                        f"{name} is stepped during backward by a parameter hook, so its update cannot "
                        "be delayed until all ranks reach the commit barrier. Call optimizer.step() "
                        "after backward() instead."
                    )


def _steps_optimizer(hook: Callable[..., Any]) -> bool:
    """Return whether a hook appears to step an optimizer, judging by its code and its closure."""
    if isinstance(hook, functools.partial):
        return _steps_optimizer(hook.func) or any(isinstance(value, Optimizer) for value in hook.args)
    hook = getattr(hook, "__func__", hook)
    code = getattr(hook, "__code__", None)
    if code is None:
        return False
    cells = [cell.cell_contents for cell in getattr(hook, "__closure__", None) or () if cell != _EMPTY]
    return "step" in code.co_names or any(isinstance(value, Optimizer) for value in cells)
