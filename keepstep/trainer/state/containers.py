"""Lists, dicts and what else holds data: copied, and put back into the very objects that the script holds.

A script often has names of its own for what stands inside a protected dict. It does not know what is protected.
"""

from __future__ import annotations

import collections
import sys
from collections.abc import Iterable
from itertools import chain, repeat
from typing import Any

import torch
from torch import Tensor

from keepstep.trainer.state import serialization

IMMUTABLE = frozenset({type(None), bool, int, float, str, bytes})


def is_array(value: Any) -> bool:
    """Whether ``value`` is a plain numpy array."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and type(value) is numpy.ndarray


def copied(value: Any) -> Any:
    """A copy that shares neither containers nor tensors with `value`."""
    if type(value) in IMMUTABLE:  # the usual case, many times a step
        return value
    if type(value) is tuple and IMMUTABLE.issuperset(map(type, value)):  # Adam's betas
        return value
    if isinstance(value, Tensor):
        return value.detach().clone()
    if isinstance(value, (list, tuple)):
        items = [copied(item) for item in value]
        if type(value) in (list, tuple):
            return type(value)(items)
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)
    if isinstance(value, collections.defaultdict):
        return collections.defaultdict(
            value.default_factory, {key: copied(item) for key, item in value.items()}
        )
    if isinstance(value, dict):
        items_ = {key: copied(item) for key, item in value.items()}
        return items_ if type(value) is dict else type(value)(items_)
    if type(value) is collections.deque:
        return collections.deque(map(copied, value), value.maxlen)
    if isinstance(value, (set, bytearray, collections.deque)) or hasattr(value, "__array_interface__"):
        return value.copy()
    return value


# ---- the objects themselves -----------------------------------------------------------------------


Seats = list[tuple[Any, Any]]


def seats(value: Any) -> Seats:
    """Every container within `value`, itself included, and which objects it holds now: for `reseat`."""
    inside: Iterable[Any]
    if isinstance(value, dict):
        held: Any = dict(value)
        inside = held.values()
    elif isinstance(value, (list, tuple, collections.deque)):
        held = inside = list(value)
    else:
        return []
    found = [(value, held)]
    for item in inside:
        if type(item) not in IMMUTABLE:
            found += seats(item)
    return found


def reseat(found: Seats) -> None:
    """Give every container the objects back that it held. What these hold themselves is `refill`'s business."""
    for value, held in found:
        if not isinstance(value, tuple):
            _fill(value, held)


def refill(held: Any, state: Any) -> None:
    """Make a list or dict equal to `state`, which stays as it is; what it holds of the same kind is refilled likewise."""
    _refill(held, state, {})


def _refill(held: Any, state: Any, taken: dict[int, Any]) -> None:
    taken[id(held)] = state
    if isinstance(held, dict):
        _fill(held, {key: _refilled(held.get(key), item, taken) for key, item in state.items()})
    elif isinstance(held, (list, collections.deque)):
        pairs = zip(chain(held, repeat(None)), state, strict=False)
        _fill(held, [_refilled(old, item, taken) for old, item in pairs])
    elif isinstance(held, Tensor):
        with torch.no_grad():
            held.copy_(state)
    elif isinstance(held, (set, bytearray)):
        _fill(held, state)
    else:
        held[...] = state


def _refilled(held: Any, state: Any, taken: dict[int, Any]) -> Any:
    """What stands for `state` from now on: `held` where it can, else a copy. `taken`: what has been refilled, and with what."""
    if type(held) is tuple and type(state) is tuple and len(held) == len(state):
        return tuple(_refilled(old, item, taken) for old, item in zip(held, state, strict=True))
    if type(held) is type(state) is frozenset and held == state:
        return held  # walked through as before, which a copy may not be
    if not _can_hold(held, state):
        return copied(state)
    if id(held) in taken and serialization.to_comparable(taken[id(held)]) != serialization.to_comparable(
        state
    ):
        return copied(state)  # one object here, and two at the twin
    _refill(held, state, taken)
    return held


def _can_hold(held: Any, state: Any) -> bool:
    if type(held) is not type(state) or type(held) in IMMUTABLE:
        return False
    if isinstance(held, collections.deque):
        return bool(held.maxlen == state.maxlen)
    if isinstance(held, (dict, list, set, bytearray)):
        return True
    if isinstance(held, Tensor):
        own = _is_own(held) and held.device.type == state.device.type
    else:
        flags = getattr(held, "flags", None)  # of a numpy array
        own = getattr(flags, "owndata", False) and getattr(flags, "writeable", False)
    return bool(own and (held.shape, held.dtype) == (state.shape, state.dtype))


def _is_own(tensor: Tensor) -> bool:
    """Whether it may be written: weights are the optimizer's, and a view shows data that may be anybody's."""
    if type(tensor) is not Tensor or tensor.requires_grad or tensor.is_inference():
        return False
    return tensor.layout is torch.strided and tensor.untyped_storage().nbytes() == tensor.nbytes


def _fill(container: Any, content: Any) -> None:
    """By the methods that its kind has."""
    if isinstance(container, set):
        # What stays keeps its place: a set that is filled anew, or resized by `update`, may be walked through otherwise.
        for item in container.difference(content):
            container.discard(item)
        for item in content:
            container.add(item)
        return
    container.clear()
    if isinstance(container, dict):
        container.update(content)
    else:
        container.extend(content)
