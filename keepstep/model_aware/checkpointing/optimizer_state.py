"""Describe optimizers' state tensors, and allocate them in a process whose optimizers have never stepped."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from keepstep.model_aware.checkpointing.saved_state import StateTensor
from keepstep.model_aware.state.optimizers import Shape
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.mirror.distribution import Distribution, distributed, distribution_of
from keepstep.worker.tensors.tensors import dtype_named, local_part


def state_name(owner: str, parameter: str, key: str) -> str:
    """Return the name that `Protected` gives to a state tensor."""
    return f"{owner}/{parameter}/{key}"


def owned_parameters(protected: Protected) -> Iterator[tuple[str, Optimizer, str, Tensor]]:
    """Yield each optimizer with each of its parameters, and their names."""
    names = {id(parameter): name for name, parameter in protected.parameters().items()}
    for owner, optimizer in protected.optimizers.items():
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                yield owner, optimizer, names[id(parameter)], parameter


def state_tensors(protected: Protected) -> Iterator[tuple[StateTensor, Tensor]]:
    """Yield every state tensor with its description."""
    for owner, optimizer, name, parameter in owned_parameters(protected):
        for key, value in optimizer.state.get(parameter, {}).items():
            if isinstance(value, Tensor):
                yield (owner, name, key, local_part(value).is_cpu, distribution_of(value)), value


def allocate(
    protected: Protected, described: Iterable[StateTensor], specs: Mapping[str, Shape]
) -> dict[str, Tensor]:
    """Give the optimizers exactly the described state tensors, and return them by name, not yet filled."""
    wanted: dict[tuple[str, str], list[StateTensor]] = {}
    for one in described:
        wanted.setdefault(one[:2], []).append(one)
    found = {}
    for owner, optimizer, name, parameter in owned_parameters(protected):
        state = optimizer.state.pop(parameter, {})
        tensors = {key: state.pop(key) for key, value in list(state.items()) if isinstance(value, Tensor)}
        for _, _, key, on_host, distribution in wanted.get((owner, name), ()):
            full_name = state_name(owner, name, key)
            tensor = _fitted(tensors.pop(key, None), parameter, specs[full_name], on_host, distribution)
            state[key] = found[full_name] = tensor
        if state:
            optimizer.state[parameter] = state
    return found


def _fitted(
    current: Tensor | None, parameter: Any, spec: Shape, on_host: bool, wanted: Distribution
) -> Tensor:
    dtype, shape = dtype_named(spec[0]), spec[1]
    like = local_part(parameter)
    device = torch.device("cpu") if on_host else like.device
    if current is not None and distribution_of(current) == wanted:
        part = local_part(current)
        if (part.shape, part.dtype, part.device) == (shape, dtype, device):
            return current  # the script may hold a reference to it
    if (like.shape, like.device, distribution_of(parameter)) == (shape, device, wanted):
        return torch.empty_like(parameter, dtype=dtype, requires_grad=False)  # with its memory format
    return distributed(torch.empty(shape, dtype=dtype, device=device), wanted, parameter)
