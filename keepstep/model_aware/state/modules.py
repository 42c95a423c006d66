"""Save and restore modules and optimizers that are registered with ``per_rank=``.

``state_dict()`` is not enough for them: it omits non-persistent buffers, gradients and the training mode, and
``Optimizer.load_state_dict`` casts state to the parameter's dtype. Returned states share memory with the objects.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from keepstep.errors import UsageError
from keepstep.model_aware.state.containers import copy_state
from keepstep.model_aware.state.modes import extra_states
from keepstep.model_aware.state.optimizers import group_values, load_group, optimizer_parts
from keepstep.worker.mirror.shard.distribution import is_distributed_like, sharding_of, zero_gradient
from keepstep.worker.tensors.tensors import local_part


def module_state(module: nn.Module) -> dict[str, Any]:
    """Return parameters, gradients, all buffers, training modes and extra state."""
    return {
        "parameters": {name: _parameter_state(one) for name, one in module.named_parameters()},
        "buffers": {
            path: {key: None if one is None else local_part(one) for key, one in part._buffers.items()}
            for path, part in module.named_modules()
            if part._buffers
        },
        "training": [part.training for part in module.modules()],
        "extra": {name: one.state_dict() for name, one in extra_states("", module).items()},
    }


def load_module(module: nn.Module, state: Mapping[str, Any]) -> None:
    """Restore a :func:`module_state` in place. Raises UsageError if the module's structure differs."""
    parameters, submodules = dict(module.named_parameters()), dict(module.named_modules())
    if parameters.keys() != state["parameters"].keys() or len(submodules) != len(state["training"]):
        raise _mismatch(module)
    for name, saved in state["parameters"].items():
        _load_parameter(module, parameters[name], saved)
    for path, buffers in state["buffers"].items():
        current = submodules[path]._buffers
        for key, saved in buffers.items():
            current[key] = _restored(current.get(key), saved)
    for part, training in zip(submodules.values(), state["training"], strict=True):
        part.training = training
    for name, one in extra_states("", module).items():
        one.load_state_dict(copy_state(state["extra"][name]))


def optimizer_state(optimizer: Optimizer) -> dict[str, Any]:
    """Return the optimizer's state and its parameters, which need not belong to a registered module."""
    return {
        "parameters": [_parameter_state(one) for one in _parameters(optimizer)],
        "parts": [
            (group_values(part), [part.state.get(one) for one in _parameters(part)])
            for part in optimizer_parts("per_rank", optimizer).values()
        ],
    }


def load_optimizer(optimizer: Optimizer, state: Mapping[str, Any]) -> None:
    """Restore an :func:`optimizer_state` in place. Raises UsageError if the parameters differ."""
    parameters = _parameters(optimizer)
    if len(parameters) != len(state["parameters"]):
        raise _mismatch(optimizer)
    for parameter, saved in zip(parameters, state["parameters"], strict=True):
        _load_parameter(optimizer, parameter, saved)
    for part, (groups, entries) in zip(
        optimizer_parts("per_rank", optimizer).values(), state["parts"], strict=True
    ):
        for group, saved in zip(part.param_groups, groups, strict=True):
            load_group(group, saved)
        for parameter, saved in zip(_parameters(part), entries, strict=True):
            current = part.state.pop(parameter, {})
            if saved is not None:
                part.state[parameter] = {key: _restored(current.get(key), one) for key, one in saved.items()}


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _parameter_state(parameter: Tensor) -> tuple[Any, ...]:
    """Return the local values, `requires_grad`, the gradient, and its sharding if that is not the parameter's."""
    gradient: Any = parameter.grad
    unusual = []
    if gradient is not None:
        unusual = [] if is_distributed_like(gradient, parameter) else [sharding_of(gradient)]
        gradient = (gradient._indices(), gradient._values()) if gradient.is_sparse else local_part(gradient)
    return local_part(parameter), parameter.requires_grad, gradient, *unusual


def _load_parameter(owner: object, parameter: Tensor, state: tuple[Any, ...]) -> None:
    value, requires_grad, gradient, *unusual = state
    if _restored(parameter, value) is not parameter:
        raise _mismatch(owner)
    parameter.requires_grad_(requires_grad)
    if gradient is None:
        parameter.grad = None
    elif isinstance(gradient, tuple):
        indices, entries = copy_state(gradient)
        parameter.grad = torch.sparse_coo_tensor(indices, entries, parameter.shape, check_invariants=True)
    else:
        sharding = unusual[0] if unusual else None
        parameter.grad = _restored(zero_gradient(parameter, sharding, parameter.dtype), gradient)


def _restored(current: Any, saved: Any) -> Any:
    """Return ``current`` with the value of ``saved`` if it can take it, otherwise a copy of ``saved``."""
    if not (isinstance(current, Tensor) and isinstance(saved, Tensor)):
        return copy_state(saved)
    local = local_part(current)
    if (local.shape, local.dtype) != (saved.shape, saved.dtype):
        return copy_state(saved)
    if not isinstance(current, (nn.Parameter, DTensor)) and (local.is_inference() or 0 in local.stride()):
        return copy_state(saved)  # inference tensors and expanded views cannot be written
    local.data.copy_(saved)  # `.data` keeps the version, so this is not mistaken for a write by the script
    return current


def _mismatch(owner: object) -> UsageError:
    return UsageError(
        f"The per-rank {type(owner).__name__} does not match its saved state. "
        "Create all of its parameters, with their final shapes, before run.steps()."
    )
