"""One object's state as plain values, taken and put back: schedulers, scalers, generators, dicts.

Anything with state_dict/load_state_dict, any host random generator, and dicts of the user's own
counters, and lists of data. Values are copies: what happens to the object afterwards does not change them.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from keepstep.errors import UsageError
from keepstep.trainer.rank_state import modules
from keepstep.trainer.state import generators, serialization
from keepstep.trainer.state.containers import IMMUTABLE, copied, is_array, refill

MAX_TENSOR_BYTES = 16 << 20  # of one object: it is copied at every step


def refuse_stateless(name: str, value: Any) -> None:
    """Raises UsageError, by name, when `value` has no state that could be kept."""
    if isinstance(value, (dict, Tensor)) or is_list_of_data(value) or generators.is_generator(value):
        return
    if type(value) in (deque, set) or is_array(value):
        return
    has = [hasattr(value, method) for method in ("state_dict", "load_state_dict")]
    if not any(has):
        raise UsageError(
            f"run.protect({name}=...): {type(value).__name__} has no state that could be kept: give it "
            "state_dict() and load_state_dict(), or protect a dict of its numbers"
        )
    if not all(has):
        missing = "load_state_dict" if has[0] else "state_dict"
        raise UsageError(
            f"run.protect({name}=...): {type(value).__name__} has no {missing}(): give it one, or protect a dict of its "
            "numbers"
        )


def is_counter(value: Any) -> bool:
    """Whether this is a tensor that the script changes at any time: weights, and parts of them, only an update does."""
    return type(value) is Tensor and not (value.requires_grad and value.is_leaf)


def is_list_of_data(value: Any) -> bool:
    """Whether a list is kept as a whole, so that it may grow: one of schedulers and the like is a fixed set of objects."""
    return isinstance(value, list) and all(map(_is_data, value))


def _is_data(value: Any) -> bool:
    if isinstance(value, (list, tuple)):
        return all(map(_is_data, value))
    plain = type(value) in IMMUTABLE or isinstance(value, dict) or hasattr(value, "__array_interface__")
    return plain or is_counter(value)


def members(name: str, value: Any) -> dict[str, Any]:
    """Return the objects to register by name: a collection of generators or stateful objects is split up."""
    items: dict[Any, Any] = {}
    if isinstance(value, (dict, list, tuple)):
        items = dict(value if isinstance(value, dict) else enumerate(value))
    if items and all(generators.is_generator(item) or hasattr(item, "state_dict") for item in items.values()):
        return {f"{name}[{key!r}]": item for key, item in items.items()}
    return {name: value}


def _is_container(value: Any) -> bool:
    return isinstance(value, (dict, list)) or type(value) in (deque, set) or is_array(value)


def view(value: Any) -> Any:
    """The state of one object, without copying it: valid until the script runs again."""
    if _is_container(value) or isinstance(value, Tensor):
        return value
    if isinstance(value, nn.Module):
        return modules.module_state(value)
    if isinstance(value, Optimizer):
        return modules.optimizer_state(value)
    if generators.is_generator(value):
        return generators.state_of(value)
    return value.state_dict()


def take(value: Any) -> Any:
    """The state of one object, as copies."""
    return copied(view(value))


def give(value: Any, state: Any) -> None:
    """Put `state` back into the very object; `state` stays as it is."""
    if isinstance(value, Tensor):
        with torch.no_grad():
            if value.shape != state.shape:
                value.resize_(state.shape)  # a copy would be broadcast
            value.copy_(state)
    elif _is_container(value):
        refill(value, state)
    elif isinstance(value, nn.Module):
        modules.load_module(value, state)
    elif isinstance(value, Optimizer):
        modules.load_optimizer(value, state)
    elif generators.is_generator(value):
        generators.set_state_of(value, state)
    else:
        value.load_state_dict(copied(state))


def refuse_unpackable(name: str, state: Any, *, per_rank: bool = False) -> None:
    """Raises UsageError, by name, when a state holds code or unknown objects, or is too large for every step."""
    try:
        _, tensors = serialization.pack(state)
    except serialization.UnpackableError as error:
        where = f"{name}: {error.path} " if error.path else f"{name} "
        raise UsageError(
            f"{where}holds a {error.type_name}, which cannot be kept: leave it out of state_dict() "
            "(functions and objects are rebuilt by the script, only their data moves)"
        ) from None
    size_bytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
    if size_bytes > MAX_TENSOR_BYTES and not per_rank:
        raise UsageError(
            f"{name} holds {size_bytes >> 20} MiB of tensors, which would be copied at every step: keep them as buffers "
            "of an nn.Module and protect that"
        )
