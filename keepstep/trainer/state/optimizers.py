"""What one optimizer holds besides its parameters: group values, and state made for a copy to be received.

Makes the optimizers' state here have the tensors that a twin's has, so that a copy can be received in place.

It only creates and drops: what the new tensors hold comes with the copy.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from keepstep.errors import UsageError
from keepstep.trainer.state.containers import IMMUTABLE, copied
from keepstep.trainer.state.tensors import dtype_named, in_memory_order, local_part


def parts(name: str, optimizer: Optimizer) -> dict[str, Optimizer]:
    """What holds the state of an optimizer, by name: where it wraps another, that one, and itself if it has more.

    Raises UsageError when a wrapper's `state_dict()` has something that is in no `state` and no parameter group.
    """
    inner = getattr(optimizer, "optimizer", None)
    if not isinstance(inner, Optimizer):
        return {name: optimizer}
    shares = getattr(optimizer, "state", inner.state) is inner.state  # accelerate's does
    _refuse_more(name, optimizer, inner, shares=shares)
    own = {} if shares else {f"{name}.{type(optimizer).__name__}": optimizer}  # Lookahead's slow weights
    return parts(name, inner) | own


def _refuse_more(name: str, wrapper: Optimizer, inner: Optimizer, *, shares: bool) -> None:
    if type(wrapper).state_dict is Optimizer.state_dict:
        return  # its state and groups, nothing else
    known = inner.state_dict().keys()
    try:
        kept = wrapper.state_dict()
    except AttributeError:
        return  # it never called Optimizer.__init__, which older versions of PyTorch forgave: it cannot be asked
    for key, value in kept.items():
        if key in known or (isinstance(value, Mapping) and (not shares or value.keys() == known)):
            continue
        raise UsageError(
            f"run.protect({name}=...): {type(wrapper).__name__} keeps {key!r} beside the state of the "
            f"{type(inner).__name__} in it, and it would be lost: keep it in param_groups, or leave it out of "
            "state_dict() if it never changes"
        )


def group_values(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Copies of everything in `param_groups` but the parameters."""
    immutable = IMMUTABLE  # at every step, and nearly all are immutable
    found = []
    for group in optimizer.param_groups:
        values = dict(group)
        del values["params"]
        for key, value in values.items():
            if type(value) not in immutable and not (
                type(value) is tuple and immutable.issuperset(map(type, value))  # Adam's betas
            ):
                values[key] = copied(value)
        found.append(values)
    return found


def load_group(group: dict[str, Any], saved: Mapping[str, Any]) -> None:
    """Put one group's values back; tensors are written in place."""
    for key in [key for key in group if key != "params" and key not in saved]:
        del group[key]
    for key, value in saved.items():
        held = group.get(key)
        if isinstance(held, Tensor) and isinstance(value, Tensor) and held.shape == value.shape:
            with torch.no_grad():
                held.copy_(value)  # a learning rate in a tensor: compiled code holds the very object
        else:
            group[key] = copied(value)


class ParamGroups:
    """An optimizer's hyperparameters as an object with a state dict."""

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
    """An uninitialised-by-anyone state tensor as the optimizer itself would have made it."""
    wanted = dtype_named(dtype)
    if tuple(in_memory_order(local_part(parameter)).shape) == tuple(shape) and key != "step":
        return torch.zeros_like(parameter, dtype=wanted, requires_grad=False)
    on_device = bool(group.get("capturable") or group.get("fused"))
    device = parameter.device if shape or on_device else torch.device("cpu")
    return torch.zeros(shape, dtype=wanted, device=device)


Shape = tuple[str, tuple[int, ...]]  # dtype's name and shape of the local part, dimensions in memory order


def fits(tensor: Tensor, shape: Shape) -> bool:
    """Whether `tensor`, a local part in memory order, is as its twin."""
    return tensor.shape == shape[1] and tensor.dtype is dtype_named(shape[0])


def fit_state(
    optimizers: Mapping[str, Optimizer], names: Mapping[int, str], spec: Mapping[str, Shape]
) -> None:
    """Drop what `spec` has not or has otherwise, and create what is missing. `names`: id(parameter) -> name."""
    owned = {
        f"{owner}/{names[id(parameter)]}": (optimizer, group, parameter)
        for owner, optimizer in optimizers.items()
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    wanted = _keys(spec, owned)
    for prefix, (optimizer, group, parameter) in owned.items():
        held, keys = optimizer.state.get(parameter, {}), wanted[prefix]
        for key in [key for key, value in held.items() if isinstance(value, Tensor)]:
            if key not in keys or not fits(in_memory_order(local_part(held[key])), spec[f"{prefix}/{key}"]):
                del held[key]
        for key in keys:
            if key not in held:
                held[key] = new_state(group, parameter, key, *spec[f"{prefix}/{key}"])
        if held:
            optimizer.state[parameter] = held
        else:
            optimizer.state.pop(parameter, None)


def refuse_other_shapes(own: Mapping[str, Tensor], spec: Mapping[str, Shape]) -> None:
    """Raise UsageError for the first tensor that a copy of its twin would not fit into."""
    for name, shape in spec.items():
        if name in own and not fits(own[name], shape):
            raise UsageError(
                f"{name} is {tuple(own[name].shape)} {own[name].dtype} here and {tuple(shape[1])} {shape[0]} at its twin: "
                "the script must build the same model in every process"
            )


def _keys(spec: Iterable[str], prefixes: Iterable[str]) -> dict[str, list[str]]:
    """The names of `spec` that are a prefix, "/" and a key, by prefix. Each name is looked at once: there are thousands."""
    found: dict[str, list[str]] = {prefix: [] for prefix in prefixes}
    for name in spec:
        cut = name.find("/")
        while cut >= 0:
            if name[:cut] in found:
                found[name[:cut]].append(name[cut + 1 :])
            cut = name.find("/", cut + 1)
    return found
