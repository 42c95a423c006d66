"""Snapshot and restore the state of a single registered object.

Supports objects with `state_dict` and `load_state_dict`, host random generators, tensors and containers of
data. A snapshot is a copy, so later changes to the object do not affect it.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from keepstep.errors import UsageError
from keepstep.model_aware.state import modules
from keepstep.model_aware.state.containers import IMMUTABLE, copy_state, is_array, restore_in_place
from keepstep.worker.tensors import generators, serialization

MAX_TENSOR_BYTES = 16 << 20  # per object, because its state is copied at every step


def check_stateful(name: str, value: Any) -> None:
    """Raise UsageError if the state of `value` cannot be saved and restored."""
    if isinstance(value, (dict, Tensor)) or is_list_of_data(value) or generators.is_generator(value):
        return
    if type(value) in (deque, set) or is_array(value):
        return
    has = [hasattr(value, method) for method in ("state_dict", "load_state_dict")]
    if not any(has):
        raise UsageError(
            f"run.protect({name}=...): {type(value).__name__} has no state_dict() and "
            "load_state_dict(). Implement both, or keep the value in a dict and register that."
        )
    if not all(has):
        missing = "load_state_dict" if has[0] else "state_dict"
        raise UsageError(
            f"run.protect({name}=...): {type(value).__name__} has no {missing}(). Implement it, or "
            "keep the object's data in a dict and register that."
        )


def is_counter(value: Any) -> bool:
    """Return whether `value` is a tensor that the script may change at any time, unlike a trainable weight."""
    return type(value) is Tensor and not (value.requires_grad and value.is_leaf)


def is_list_of_data(value: Any) -> bool:
    """Return whether `value` is a list of plain data.

    Such a list is registered as one object and may grow. Other lists, such as of schedulers, are registered
    item by item.
    """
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
    """Return the state of `value` without copying it. The result is valid until the script runs again."""
    if _is_container(value) or isinstance(value, Tensor):
        return value
    if isinstance(value, nn.Module):
        return modules.module_state(value)
    if isinstance(value, Optimizer):
        return modules.optimizer_state(value)
    if generators.is_generator(value):
        return generators.state_of(value)
    return value.state_dict()


def snapshot(value: Any) -> Any:
    """Return a copy of the state of `value`."""
    return copy_state(view(value))


def restore(value: Any, state: Any) -> None:
    """Load `state` into `value` in place. `state` is not modified."""
    if isinstance(value, Tensor):
        with torch.no_grad():
            if value.shape != state.shape:
                value.resize_(state.shape)  # otherwise copy_ would broadcast
            value.copy_(state)
    elif _is_container(value):
        restore_in_place(value, state)
    elif isinstance(value, nn.Module):
        modules.load_module(value, state)
    elif isinstance(value, Optimizer):
        modules.load_optimizer(value, state)
    elif generators.is_generator(value):
        generators.set_state_of(value, state)
    else:
        value.load_state_dict(copy_state(state))


def check_serializable(name: str, state: Any, *, per_rank: bool = False) -> None:
    """Raise UsageError if `state` cannot be serialized or is too large to copy at every step."""
    try:
        _, tensors = serialization.pack(state)
    except serialization.UnpackableError as error:
        where = f"{name}: {error.path} " if error.path else f"{name} "
        raise UsageError(
            f"{where}holds a {error.type_name}, which cannot be serialized. Omit it from state_dict() "
            "or the registered dict: only data is restored, and the script recreates functions and "
            "other objects."
        ) from None
    size_bytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
    if size_bytes > MAX_TENSOR_BYTES and not per_rank:
        raise UsageError(
            f"{name} holds {size_bytes >> 20} MiB of tensors, which is too much to copy at every step. "
            "Make them buffers of an nn.Module and pass that to run.protect()."
        )
