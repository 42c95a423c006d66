"""Flatten optimizer state in a tensor subclass, such as a quantized one, to plain tensors and values, and back."""

from __future__ import annotations

import functools
import sys
from collections.abc import Mapping
from typing import Any

from torch.distributed.tensor import DTensor

from keepstep.worker.mirror.shard.distribution import distributed, distribution_of

# Follows the original key. Alone it names the description, and with a suffix an inner tensor.
_SEPARATOR = "::"


def is_flattenable(value: Any) -> bool:
    """Return whether a value, or the local part of a DTensor, is a subclass that can be flattened."""
    part = value._local_tensor if isinstance(value, DTensor) else value
    # The result of an asynchronous collective has `elem`, and stands for a plain tensor.
    return hasattr(type(part), "__tensor_unflatten__") and not hasattr(part, "elem")


def flattened(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return one parameter's state without such subclasses. It shares their memory."""
    found: dict[str, Any] = {}
    for key, value in state.items():
        if not is_flattenable(value):
            found[key] = value
            continue
        part: Any = value._local_tensor if isinstance(value, DTensor) else value
        names, context = part.__tensor_flatten__()
        arguments = (context, tuple(part.shape), part.stride())
        found[key + _SEPARATOR] = (
            type(part).__module__,
            type(part).__qualname__,
            list(names),
            arguments,
            distribution_of(value),
        )
        found |= {key + _SEPARATOR + name: getattr(part, name) for name in names}
    return found


def unflatten(state: dict[str, Any], parameter: Any) -> None:
    """Invert `flattened` in place, and keep the order of the keys."""
    for key in list(state):
        if isinstance(key, str) and key.endswith(_SEPARATOR):
            module, qualname, names, arguments, distribution = state.pop(key)
            cls: Any = functools.reduce(getattr, qualname.split("."), sys.modules[module])
            part = cls.__tensor_unflatten__({name: state.pop(key + name) for name in names}, *arguments)
            state[key.removesuffix(_SEPARATOR)] = distributed(part, distribution, parameter)
        elif key in state:
            state[key] = state.pop(key)
