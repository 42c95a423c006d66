"""Save and restore optimizer hyperparameters, and allocate optimizer state to match a replica's.

State tensors are only created or dropped here. The state transfer then fills them in place.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from keepstep.errors import UsageError
from keepstep.model_aware.state.containers import IMMUTABLE, copy_state
from keepstep.worker.tensors.tensors import dtype_named, in_memory_order, local_part
from keepstep.worker.tensors.zero import is_zero


def optimizer_parts(name: str, optimizer: Optimizer) -> dict[str, Optimizer]:
    """Return the optimizers that hold the state of `optimizer`, by name.

    For a wrapper, these are the inner optimizer and, if it has separate state, the wrapper itself.

    Raises:
        UsageError: If a wrapper's `state_dict()` has an entry that is in neither `state` nor `param_groups`.
    """
    if is_zero(optimizer) and isinstance(local := getattr(optimizer, "optim", None), Optimizer):
        return {name: optimizer, f"{name}.optim": local}  # all parameters; this rank's state
    inner = getattr(optimizer, "optimizer", None)
    if not isinstance(inner, Optimizer):
        return {name: optimizer}
    shares_state = getattr(optimizer, "state", inner.state) is inner.state  # true for Accelerate's wrapper
    _check_wrapper_state(name, optimizer, inner, shares_state=shares_state)
    # Lookahead's slow weights.
    own = {} if shares_state else {f"{name}.{type(optimizer).__name__}": optimizer}
    return optimizer_parts(name, inner) | own


def _check_wrapper_state(name: str, wrapper: Optimizer, inner: Optimizer, *, shares_state: bool) -> None:
    if type(wrapper).state_dict is Optimizer.state_dict:
        return  # the default contains only state and param_groups
    known = inner.state_dict().keys()
    try:
        wrapper_state = wrapper.state_dict()
    except AttributeError:
        return  # it skipped Optimizer.__init__, which older PyTorch allowed, so it cannot be checked
    for key, value in wrapper_state.items():
        if key in known or (isinstance(value, Mapping) and (not shares_state or value.keys() == known)):
            continue
        raise UsageError(
            f"run.protect({name}=...): {type(wrapper).__name__} stores {key!r} outside the state of "
            f"the wrapped {type(inner).__name__}, so it cannot be restored. Store it in param_groups, "
            "or omit it from state_dict() if it never changes."
        )


def group_values(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return a copy of `param_groups` without the parameters."""
    immutable = IMMUTABLE  # runs at every step; nearly all values are immutable
    found = []
    for group in optimizer.param_groups:
        values = dict(group)
        del values["params"]
        for key, value in values.items():
            if type(value) not in immutable and not (
                type(value) is tuple and immutable.issuperset(map(type, value))  # Adam's betas
            ):
                values[key] = copy_state(value)
        found.append(values)
    return found


def load_group(group: dict[str, Any], saved: Mapping[str, Any]) -> None:
    """Restore the hyperparameters of one group. Tensors are written in place."""
    for key in [key for key in group if key != "params" and key not in saved]:
        del group[key]
    for key, value in saved.items():
        current = group.get(key)
        if isinstance(current, Tensor) and isinstance(value, Tensor) and current.shape == value.shape:
            with torch.no_grad():
                current.copy_(value)  # compiled code keeps a reference to a tensor learning rate
        else:
            group[key] = copy_state(value)


class ParamGroups:
    """Exposes an optimizer's hyperparameters through `state_dict` and `load_state_dict`."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer

    def state_dict(self) -> dict[int, dict[str, Any]]:
        return dict(enumerate(group_values(self._optimizer)))

    def load_state_dict(self, state: Mapping[int, Mapping[str, Any]]) -> None:
        for index, saved in state.items():
            load_group(self._optimizer.param_groups[index], saved)


def new_state(
    group: Mapping[str, Any], parameter: Tensor, key: str, dtype: str, shape: tuple[int, ...]
) -> Tensor:
    """Allocate a zeroed state tensor with the layout and device that the optimizer would use."""
    wanted = dtype_named(dtype)
    if tuple(in_memory_order(local_part(parameter)).shape) == tuple(shape) and key != "step":
        return torch.zeros_like(parameter, dtype=wanted, requires_grad=False)
    on_device = bool(group.get("capturable") or group.get("fused"))
    device = parameter.device if shape or on_device else torch.device("cpu")
    return torch.zeros(shape, dtype=wanted, device=device)


Shape = tuple[str, tuple[int, ...]]  # dtype name and local shape, with dimensions in memory order


def fits(tensor: Tensor, shape: Shape) -> bool:
    """Return whether `tensor`, a local shard in memory order, has this dtype and shape."""
    return tensor.shape == shape[1] and tensor.dtype is dtype_named(shape[0])


def fit_state(
    optimizers: Mapping[str, Optimizer], names: Mapping[int, str], spec: Mapping[str, Shape]
) -> None:
    """Drop and create state tensors until they match `spec`. `names` maps id(parameter) to its name."""
    owned = {
        f"{owner}/{names[id(parameter)]}": (optimizer, group, parameter)
        for owner, optimizer in optimizers.items()
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    wanted = _keys(spec, owned)
    for prefix, (optimizer, group, parameter) in owned.items():
        current, keys = optimizer.state.get(parameter, {}), wanted[prefix]
        for key in [key for key, value in current.items() if isinstance(value, Tensor)]:
            if key not in keys or not fits(
                in_memory_order(local_part(current[key])), spec[f"{prefix}/{key}"]
            ):
                del current[key]
        for key in keys:
            if key not in current:
                current[key] = new_state(group, parameter, key, *spec[f"{prefix}/{key}"])
        if current:
            optimizer.state[parameter] = current
        else:
            optimizer.state.pop(parameter, None)


def check_shapes(own: Mapping[str, Tensor], spec: Mapping[str, Shape]) -> None:
    """Raise UsageError for the first tensor whose shape or dtype differs from the replica's."""
    for name, shape in spec.items():
        if name in own and not fits(own[name], shape):
            raise UsageError(
                f"{name} is {tuple(own[name].shape)} {own[name].dtype} on this worker but "
                f"{tuple(shape[1])} {shape[0]} on its replica. Build the same model in every process."
            )


def _keys(spec: Iterable[str], prefixes: Iterable[str]) -> dict[str, list[str]]:
    """Group the "prefix/key" names in `spec` by prefix, in a single pass because there can be thousands."""
    found: dict[str, list[str]] = {prefix: [] for prefix in prefixes}
    for name in spec:
        slash = name.find("/")
        while slash >= 0:
            if name[:slash] in found:
                found[name[:slash]].append(name[slash + 1 :])
            slash = name.find("/", slash + 1)
    return found
