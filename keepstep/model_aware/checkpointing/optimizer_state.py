"""Describe optimizers' state tensors, and allocate them in a process whose optimizers have never stepped."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from keepstep.checkpoint.reader import SavedTensorSpec
from keepstep.model_aware.checkpointing.saved_state import StateTensor
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.mirror.shard.distribution import Distribution, distributed, distribution_of
from keepstep.worker.tensors.tensors import dtype_named, local_part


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
                yield StateTensor(owner, name, key, local_part(value).is_cpu, distribution_of(value)), value


def allocate(
    protected: Protected, described: Iterable[StateTensor], specs: Mapping[str, SavedTensorSpec]
) -> dict[str, Tensor]:
    """Give the optimizers exactly the described state tensors, and return them by name, not yet filled."""
    wanted: dict[tuple[str, str], list[StateTensor]] = {}
    for entry in described:
        wanted.setdefault((entry.optimizer, entry.parameter), []).append(entry)
    found = {}
    for owner, optimizer, name, parameter in owned_parameters(protected):
        state = optimizer.state.pop(parameter, {})
        tensors = {key: state.pop(key) for key, value in list(state.items()) if isinstance(value, Tensor)}
        for entry in wanted.get((owner, name), ()):
            current = tensors.pop(entry.key, None)
            tensor = _fitted(current, parameter, specs[entry.name], entry.on_host, entry.distribution)
            state[entry.key] = found[entry.name] = tensor
        if state:
            optimizer.state[parameter] = state
    return found


def _fitted(
    current: Tensor | None, parameter: Any, spec: SavedTensorSpec, on_host: bool, wanted: Distribution
) -> Tensor:
    dtype = dtype_named(spec.dtype)
    shape = spec.shape
    like = local_part(parameter)
    device = torch.device("cpu") if on_host else like.device
    if current is not None and distribution_of(current) == wanted:
        part = local_part(current)
        if (part.shape, part.dtype, part.device) == (shape, dtype, device):
            return current  # the script may hold a reference to it
    if (like.shape, like.device, distribution_of(parameter)) == (shape, device, wanted):
        return torch.empty_like(parameter, dtype=dtype, requires_grad=False)  # with its memory format
    return distributed(torch.empty(shape, dtype=dtype, device=device), wanted, parameter)
