"""Apply a logged update to plain local tensors, with a stand-in for the script's optimizer.

The stand-in has the optimizer's class and therefore runs the same kernels. It has no hooks, no scheduler and
no DTensors, so the script observes nothing and no rank communicates.
"""

from __future__ import annotations

import contextlib
import operator
import sys
from collections import OrderedDict, defaultdict
from collections.abc import Iterator, Mapping
from itertools import repeat
from typing import Any

import torch
from torch import Tensor, nn, optim
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from keepstep.worker.mirror.replay_rules import RULES, rule_for
from keepstep.worker.mirror.shard.shard import (
    Codec,
    Shard,
    ShardContents,
    custom_attributes,
    is_simple,
    local,
    present_gradients,
    simple_attributes,
)
from keepstep.worker.process.columns import where
from keepstep.worker.tensors.rng import DrawGuard

_ELEMENTWISE = (
    *(optim.SGD, optim.Adam, optim.AdamW, optim.Adamax, optim.NAdam, optim.RAdam),
    *(optim.RMSprop, optim.Adagrad, optim.Adadelta, optim.ASGD, optim.Rprop),
)
_SCALER_ATTRIBUTES = ("grad_scale", "found_inf")  # GradScaler sets them around a fused optimizer's step
_LAYOUT = operator.attrgetter("layout")
_PLACEMENTS = operator.attrgetter("_spec.placements")  # the public property would run Python code
_GLOBAL_HOOKS = ("_global_optimizer_pre_hooks", "_global_optimizer_post_hooks")


def is_elementwise(optimizer: Optimizer) -> bool:
    """Return whether each element's update is known to be independent of all other elements."""
    return type(optimizer) in _ELEMENTWISE or type(optimizer) in RULES


def why_not_replayable(shard: Shard, owner: str) -> str | None:
    """Return why the optimizer's next update cannot be replayed, or None if no reason is known beforehand."""
    optimizer = shard.optimizers[owner]
    if owner in shard.flattened:
        return "has state in a tensor subclass"
    if type(optimizer) not in _ELEMENTWISE:
        rule = rule_for(optimizer)
        if reason := rule.why_unreplayable(optimizer):
            return reason
        stateless = rule.stand_in_attributes(optimizer)
        # A stand-in would share these objects with the optimizer, and could change them.
        for key, value in custom_attributes(optimizer).items():
            if not is_simple(value) and key not in stateless:
                return f"keeps a {type(value).__name__} in its attribute {key}"
        if not all(isinstance(key, Tensor) for key in optimizer.state):
            return "has state that belongs to no parameter"
    gradients = present_gradients(shard.tensors, shard.parameters[owner])
    if not set(map(_LAYOUT, gradients.values())) <= {torch.strided}:
        return "has sparse gradients"
    if not _have_same_placements(list(gradients.values()), list(map(shard.tensors.__getitem__, gradients))):
        return "has gradients with other placements than their parameters"
    return None


def _have_same_placements(gradients: list[Tensor], parameters: list[Tensor]) -> bool:
    """Return whether each gradient that is a DTensor is distributed like its parameter."""
    is_distributed = list(map(isinstance, gradients, repeat(DTensor)))
    parameters = where(parameters, is_distributed)
    if not all(map(isinstance, parameters, repeat(DTensor))):
        return False
    return list(map(_PLACEMENTS, where(gradients, is_distributed))) == list(map(_PLACEMENTS, parameters))


def settings_of(shard: Shard, owner: str, codec: Codec) -> bytes:
    """Serialize the inputs of an optimizer's next update, other than gradients and state."""
    optimizer = shard.optimizers[owner]
    groups = [
        {key: _localized(value) for key, value in group.items() if key not in ("params", "param_names")}
        for group in optimizer.param_groups
    ]
    if owner in shard.owned:
        groups = [group | {"params": names} for group, names in zip(groups, shard.groups(owner), strict=True)]
    scaler = {key: _localized(vars(optimizer)[key]) for key in _SCALER_ATTRIBUTES if key in vars(optimizer)}
    try:
        return codec.encode((groups, scaler))
    except Exception:  # a replacement has its own functions and other objects
        groups = [{key: one for key, one in group.items() if _encodable(one, codec)} for group in groups]
        return codec.encode((groups, scaler))


def guard_draws(contents: ShardContents) -> DrawGuard:
    """Note the state of the generators from which `apply_update` may draw."""
    return DrawGuard({tensor.device for tensor in contents.tensors.values() if tensor.is_cuda})


def apply_update(
    shard: Shard, owner: str, contents: ShardContents, settings: Any, gradients: Mapping[str, Tensor]
) -> None:
    """Update `contents` in place, as one step of the optimizer would. Only names in `gradients` change.

    The optimizer may draw random numbers. Undo that with the result of an earlier `guard_draws`.

    Args:
        settings: The decoded result of `settings_of`.
    """
    optimizer, (groups, scaler) = shard.optimizers[owner], settings
    parameters = {
        name: _parameter(shard.tensors[name], contents.tensors[name], gradients[name])
        for name in shard.parameters[owner]
        if name in gradients
    }
    stand_in = object.__new__(type(optimizer))
    attributes = vars(stand_in)
    attributes.update(vars(optimizer), **contents.attributes[owner])
    for key in ("step", *_SCALER_ATTRIBUTES):  # a scheduler replaces `step` with its own wrapper
        attributes.pop(key, None)
    attributes.update(scaler, **rule_for(optimizer).stand_in_attributes(optimizer))
    stand_in._optimizer_step_pre_hooks, stand_in._optimizer_step_post_hooks = OrderedDict(), OrderedDict()
    stand_in.state = defaultdict(dict)
    for name, parameter in parameters.items():
        if state := contents.states[name].get(owner):
            stand_in.state[parameter] = state
    if not any("params" in group for group in groups):  # the optimizer still has the groups of that update
        groups = [
            {**_unlogged(group), **logged, "params": names}
            for group, logged, names in zip(optimizer.param_groups, groups, shard.groups(owner), strict=True)
        ]
    stand_in.param_groups = [
        group | {"params": [parameters[name] for name in group["params"] if name in parameters]}
        for group in groups
    ]
    with _without_global_hooks():
        stand_in.step()
    # A wrapper may show the state of its inner optimizer as its own.
    sharing = [name for name, other in shard.optimizers.items() if other.state is optimizer.state]
    for name, parameter in parameters.items():
        if parameter.data_ptr() != contents.tensors[name].data_ptr():  # it assigned to `.data`
            contents.tensors[name].copy_(parameter.detach())
        if state := stand_in.state.get(parameter):
            contents.states[name].update(dict.fromkeys(sharing, state))
    contents.attributes[owner] = simple_attributes(stand_in)


def _unlogged(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries that the log may lack. A number or tensor that it lacks was added later, like a step count."""
    return {key: value for key, value in group.items() if not (is_simple(value) or type(value) is Tensor)}


def _parameter(original: Tensor, values: Tensor, gradient: Tensor) -> Tensor:
    parameter = nn.Parameter(values)
    if not isinstance(original, DTensor):
        vars(parameter).update(vars(original))  # scripts tag parameters for their optimizers
    if gradient.dtype != values.dtype:
        parameter.grad_dtype = gradient.dtype
    parameter.grad = gradient
    return parameter


def _localized(value: Any) -> Any:
    return local(value) if isinstance(value, Tensor) else value


def _encodable(value: Any, codec: Codec) -> bool:
    try:
        codec.encode(value)
    except Exception:
        return False
    return True


@contextlib.contextmanager
def _without_global_hooks() -> Iterator[None]:
    # The dicts are swapped, not emptied, because PyTorch may be iterating over them further up the stack.
    variables = vars(sys.modules[Optimizer.__module__])
    saved = {name: variables[name] for name in _GLOBAL_HOOKS}
    variables.update({name: OrderedDict() for name in _GLOBAL_HOOKS})
    try:
        yield
    finally:
        variables.update(saved)
