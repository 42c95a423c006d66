"""Copy containers and restore them in place.

A script often keeps its own references to objects inside a registered dict, so a restore must preserve their
identity.
"""

from __future__ import annotations

import collections
import sys
from collections.abc import Iterable
from itertools import chain, repeat
from typing import Any

import torch
from torch import Tensor

from keepstep.worker.tensors import serialization

IMMUTABLE = frozenset({type(None), bool, int, float, str, bytes})


def is_array(value: Any) -> bool:
    """Return whether ``value`` is a plain numpy array."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and type(value) is numpy.ndarray


def copy_state(value: Any) -> Any:
    """Return a copy that shares neither containers nor tensors with `value`."""
    if type(value) in IMMUTABLE:  # fast path: taken many times per step
        return value
    if type(value) is tuple and IMMUTABLE.issuperset(map(type, value)):  # Adam's betas
        return value
    if isinstance(value, Tensor):
        return value.detach().clone()
    if isinstance(value, (list, tuple)):
        items = [copy_state(item) for item in value]
        if type(value) in (list, tuple):
            return type(value)(items)
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)
    if isinstance(value, collections.defaultdict):
        return collections.defaultdict(
            value.default_factory, {key: copy_state(item) for key, item in value.items()}
        )
    if isinstance(value, dict):
        items_ = {key: copy_state(item) for key, item in value.items()}
        return items_ if type(value) is dict else type(value)(items_)
    if type(value) is collections.deque:
        return collections.deque(map(copy_state, value), value.maxlen)
    if isinstance(value, (set, bytearray, collections.deque)) or hasattr(value, "__array_interface__"):
        return value.copy()
    return value


# ---- in-place restore -----------------------------------------------------------------------------


References = list[tuple[Any, Any]]


def save_references(value: Any) -> References:
    """Return each container in `value`, including itself, with the objects that it currently references."""
    children: Iterable[Any]
    if isinstance(value, dict):
        target: Any = dict(value)
        children = target.values()
    elif isinstance(value, (list, tuple, collections.deque)):
        target = children = list(value)
    else:
        return []
    found = [(value, target)]
    for item in children:
        if type(item) not in IMMUTABLE:
            found += save_references(item)
    return found


def restore_references(found: References) -> None:
    """Make each container reference its saved objects again. Use `restore_in_place` to restore their
    contents.
    """
    for value, target in found:
        if not isinstance(value, tuple):
            _set_contents(value, target)


def restore_in_place(target: Any, state: Any) -> None:
    """Make `target` equal to `state`, reusing nested objects of matching type. `state` is not modified."""
    _restore_into(target, state, {})


def _restore_into(target: Any, state: Any, written: dict[int, Any]) -> None:
    written[id(target)] = state
    if isinstance(target, dict):
        _set_contents(
            target, {key: _restore_or_copy(target.get(key), item, written) for key, item in state.items()}
        )
    elif isinstance(target, (list, collections.deque)):
        pairs = zip(chain(target, repeat(None)), state, strict=False)
        _set_contents(target, [_restore_or_copy(old, item, written) for old, item in pairs])
    elif isinstance(target, Tensor):
        with torch.no_grad():
            target.copy_(state)
    elif isinstance(target, (set, bytearray)):
        _set_contents(target, state)
    else:
        target[...] = state


def _restore_or_copy(target: Any, state: Any, written: dict[int, Any]) -> Any:
    """Return `target` updated to `state` if that is possible, otherwise a copy of `state`.

    `written` maps the ID of each object that was already updated to the state written into it.
    """
    if type(target) is tuple and type(state) is tuple and len(target) == len(state):
        return tuple(_restore_or_copy(old, item, written) for old, item in zip(target, state, strict=True))
    if type(target) is type(state) is frozenset and target == state:
        return target  # a copy could have a different iteration order
    if not _can_restore_into(target, state):
        return copy_state(state)
    if id(target) in written and serialization.to_comparable(
        written[id(target)]
    ) != serialization.to_comparable(state):
        return copy_state(state)  # one shared object here, but two different ones on the replica
    _restore_into(target, state, written)
    return target


def _can_restore_into(target: Any, state: Any) -> bool:
    if type(target) is not type(state) or type(target) in IMMUTABLE:
        return False
    if isinstance(target, collections.deque):
        return bool(target.maxlen == state.maxlen)
    if isinstance(target, (dict, list, set, bytearray)):
        return True
    if isinstance(target, Tensor):
        writable = _is_writable(target) and target.device.type == state.device.type
    else:
        flags = getattr(target, "flags", None)  # of a numpy array
        writable = getattr(flags, "owndata", False) and getattr(flags, "writeable", False)
    return bool(writable and (target.shape, target.dtype) == (state.shape, state.dtype))


def _is_writable(tensor: Tensor) -> bool:
    """Return whether `tensor` is safe to overwrite. Weights belong to the optimizer, and a view aliases other
    data.
    """
    if type(tensor) is not Tensor or tensor.requires_grad or tensor.is_inference():
        return False
    return tensor.layout is torch.strided and tensor.untyped_storage().nbytes() == tensor.nbytes


def _set_contents(container: Any, content: Any) -> None:
    """Replace the contents of `container`."""
    if isinstance(container, set):
        # Leave common items in place: refilling a set, or resizing it with `update`, can change its iteration
        # order.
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
