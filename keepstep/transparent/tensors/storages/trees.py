"""Copy the Python values of an optimizer, encode what an update changed, and apply that in a replacement.

A copy shares its tensors with the optimizer. The encoding is made of tuples that start with a tag, and it holds
only values that `keepstep.worker.tensors.serialization` supports.
"""

from __future__ import annotations

import operator
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, repeat
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.process.unchanged import Unchanged
from keepstep.transparent.snapshot.images.pages import is_interned
from keepstep.transparent.tensors.optim.traits import parameters_of
from keepstep.worker.mirror.shard.distribution import distributed, distribution_of
from keepstep.worker.mirror.shard.subclasses import is_flattenable
from keepstep.worker.process.columns import column, unless, where
from keepstep.worker.tensors import generators, serialization

_ATOMS = frozenset({int, float, bool, str, bytes, complex, type(None), torch.dtype, torch.device, torch.Size})
_SHAREABLE = (str, bytes, torch.device, torch.Size)  # atoms whose identity shows in a pickle
_MAPPINGS = (dict, OrderedDict, defaultdict)
_SEQUENCES = (list, tuple, deque)
_FACTORIES = {factory.__name__: factory for factory in (dict, list, int, float, set)}
_SKIPPED = ("state", "param_groups", "defaults")
_MAX_DEPTH = 8
_MAX_ITEMS = 1 << 16  # a longer container is data, not optimizer state
_ABSENT = object()


class UnsupportedValueError(Exception):
    """A value in an optimizer cannot be sent to a replacement."""


@dataclass(slots=True)
class TreeNode:
    """A copy of a container, or of an object's attributes. Plain dicts are copied as dicts."""

    kind: type
    items: Any  # a dict or a list
    option: Any = None  # a defaultdict's factory, or a deque's length limit
    address: int = 0  # of a sequence, which may occur in several places


@dataclass(slots=True)
class Frozen:
    """The serialized state of a mutable leaf: a random number generator, a set or an array."""

    tag: str
    data: bytes


class StateCopy:
    """A copy of the usual state: a dict of tensors for each parameter. It is shared, so nothing may change it.

    Attributes:
        original: Holds while the state has the same keys and tensors.
    """

    def __init__(self, state: Any) -> None:
        parameters = list(state)
        states = list(state.values())
        self.original = Unchanged([state, *states])
        self.tree = dict(zip(parameters, map(dict.copy, states), strict=True))
        self.tensors = list(chain.from_iterable(map(dict.values, self.tree.values())))


class Copier:
    """Copies optimizers, and collects the tensors that it meets.

    Args:
        earlier: Copies to reuse, by the id of the state. The caller must check that their tensors have kept their classes.
    """

    def __init__(self, earlier: Mapping[int, StateCopy] | None = None) -> None:
        self._earlier = earlier or {}
        self.state_copies: dict[int, StateCopy] = {}
        self.tensors: list[Tensor] = []
        self.unsupported: list[str] = []  # types in the optimizers' state
        # By id: the type and length of other values that are not copied.
        self.opaque: dict[int, tuple[str, int]] = {}
        self._package = ""
        self._in_state = False
        self._entered: set[int] = set()
        self._temporaries: list[Any] = []  # a reused address would make two sequences one

    def optimizer(self, optimizer: Optimizer) -> dict[str, Any]:
        self._package = type(optimizer).__module__.partition(".")[0]
        parameters = parameters_of(optimizer)
        self.tensors += parameters
        self._in_state = True
        state = self._state(optimizer.state)
        self._in_state = False
        groups = {
            index: self._mapping({key: value for key, value in group.items() if key != "params"}, 1)
            for index, group in enumerate(optimizer.param_groups)
        }
        attributes = {
            name: value
            for name, value in vars(optimizer).items()
            if name not in _SKIPPED and not name.startswith("_optimizer_")  # hooks
        }
        return {
            "params": parameters,
            "state": state,
            "groups": groups,
            "attributes": self._mapping(attributes, 0),
        }

    def _state(self, state: Any) -> dict[Any, Any]:
        """Like `_mapping`, but without a loop for the usual state: a dict of tensors for each parameter."""
        copy = self._earlier.get(id(state))
        if copy is None or not copy.original.holds():
            if set(map(type, state.values())) != {dict} or max(map(len, state.values())) > _MAX_ITEMS:
                return self._mapping(state, 0)
            copy = StateCopy(state)
            is_distributed = list(map(operator.is_, map(type, copy.tensors), repeat(DTensor)))
            parts = column(where(copy.tensors, is_distributed), "_local_tensor") + unless(
                copy.tensors, is_distributed
            )
            if set(map(type, parts)) != {Tensor}:
                return self._mapping(state, 0)
        self.state_copies[id(state)] = copy
        self.tensors += copy.tensors
        return copy.tree

    def _mapping(self, mapping: Any, depth: int) -> dict[Any, Any]:
        copied = dict(mapping)
        for key, value in copied.items():
            kind = type(value)
            if kind is Tensor or (kind is DTensor and type(value._local_tensor) is Tensor):
                self.tensors.append(value)
            elif kind is dict and depth < _MAX_DEPTH and len(value) <= _MAX_ITEMS:
                copied[key] = self._mapping(value, depth + 1)
            elif kind not in _ATOMS:
                copied[key] = self._copy(value, depth + 1)
        return copied

    def _copy(self, value: Any, depth: int) -> Any:
        kind = type(value)
        if kind in _ATOMS:
            return value
        if self._in_state and is_flattenable(value):
            return self._flatten(value, depth)
        if isinstance(value, Tensor):
            self.tensors.append(value)
            return value
        if depth <= _MAX_DEPTH:
            if kind is dict and len(value) <= _MAX_ITEMS:
                return self._mapping(value, depth)
            if kind in _MAPPINGS and len(value) <= _MAX_ITEMS:
                return TreeNode(kind, self._mapping(value, depth), getattr(value, "default_factory", None))
            if kind in _SEQUENCES and len(value) <= _MAX_ITEMS:
                items = [self._copy(item, depth + 1) for item in value]
                return TreeNode(kind, items, getattr(value, "maxlen", None), id(value))
            if (frozen := _freeze(value)) is not None:
                return frozen
            if self._is_helper(value):
                self._entered.add(id(value))
                return TreeNode(kind, self._mapping(vars(value), depth))
        if self._in_state:
            self.unsupported.append(kind.__qualname__)
        elif kind in _MAPPINGS or kind in _SEQUENCES:
            limits = f"of more than {_MAX_ITEMS} items or below {_MAX_DEPTH} levels"
            self.opaque[id(value)] = (f"{kind.__name__} {limits}", len(value))
        else:
            self.opaque[id(value)] = (kind.__qualname__, 0)
        return value

    def _flatten(self, wrapper: Any, depth: int) -> TreeNode:
        """Copy a tensor subclass, such as quantized state, as the arguments of its `__tensor_unflatten__`."""
        distribution = distribution_of(wrapper)
        wrapper = wrapper if distribution is None else wrapper._local_tensor
        names, context = wrapper.__tensor_flatten__()
        inner = {name: getattr(wrapper, name) for name in names}
        parts = {"inner": inner, "context": context, "shape": wrapper.shape, "stride": wrapper.stride()}
        self._temporaries.append(parts := parts | {"distribution": distribution})
        return TreeNode(type(wrapper), self._mapping(parts, depth))

    def _is_helper(self, value: Any) -> bool:
        """Return whether an object is part of the optimizer, such as a preconditioner, and not just known to it."""
        kind = type(value)
        package = kind.__module__.partition(".")[0]
        return (
            (self._in_state or package == self._package != "torch")
            and kind.__new__ is object.__new__
            and hasattr(value, "__dict__")
            and not isinstance(value, (nn.Module, Optimizer))
            and id(value) not in self._entered
        )


def _freeze(value: Any) -> Frozen | None:
    try:
        if type(value) in (set, frozenset):
            plain = _ATOMS.issuperset(map(type, value))
            return Frozen("value", serialization.to_comparable(value)) if plain else None
        if generators.is_generator(value):
            return Frozen("generator", serialization.to_bytes(generators.state_of(value)))
        if type(value).__module__ == "numpy":
            return Frozen("value", serialization.to_bytes(value))
    except serialization.UnpackableError:
        pass
    return None


def tensors_in(copied: Any, path: str, label: Callable[[Any], str]) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors of a copy with their paths. `label` turns a key into a part of a path."""
    if isinstance(copied, Tensor):
        yield path, copied
    elif type(copied) is TreeNode:
        yield from tensors_in(copied.items, path, label)
    elif type(copied) in (dict, list):
        for key, item in copied.items() if type(copied) is dict else enumerate(copied):
            if type(item) not in _ATOMS:
                yield from tensors_in(item, f"{path}/{label(key)}", label)


class Encoder:
    """Encodes the copies of one optimizer. `describe` returns a plain description of a tensor."""

    def __init__(self, parameters: Sequence[Tensor], describe: Callable[[Tensor], Any]) -> None:
        self._indices = {id(parameter): index for index, parameter in enumerate(parameters)}
        self._describe = describe
        self._numbers: dict[int, int] = {}  # by address

    def changes(self, after: Any, before: Any) -> Any:
        """Encode all tensors, and the other values that differ from `before`. Returns None if there are none.

        Values that the update did not change may differ between ranks, so they must come from the snapshot.
        """
        old, new = _items(before), _items(after)
        same_shape = old is not None and new is not None and _kind(before) is _kind(after)
        if same_shape and type(new) is list:
            same_shape = len(old) == len(new)
            old, new = dict(enumerate(old)), dict(enumerate(new))
        if not same_shape:
            return None if _is_same(after, before) else self.whole(after)
        changed = [(key, self.changes(item, old.get(key, _ABSENT))) for key, item in new.items()]
        patch = [(self._key(key), item) for key, item in changed if item is not None]
        removed = [self._key(key) for key in old if key not in new]
        if not patch and not removed:
            return None
        return self.whole(after) if _kind(after) is tuple else ("patch", patch, removed)

    def whole(self, copied: Any) -> Any:
        """Encode a copy. Raises UnsupportedValueError."""
        return self._with_identity(copied, self._value(copied))

    def _with_identity(self, copied: Any, encoded: Any) -> Any:
        """Say which values are one object. Pickle writes that once, so it decides the bytes of a saved state."""
        if type(copied) is str and is_interned(copied):
            return ("interned", copied)
        address = (
            copied.address if type(copied) is TreeNode else id(copied) if type(copied) in _SHAREABLE else 0
        )
        if not address:
            return encoded
        return ("shared", self._numbers.setdefault(address, len(self._numbers)), encoded)

    def _value(self, copied: Any) -> Any:
        kind = _kind(copied)
        if isinstance(copied, Tensor):
            return ("tensor", self._describe(copied))
        if kind is Frozen:
            return (copied.tag, copied.data)
        if kind in (torch.dtype, torch.device, torch.Size):
            return (kind.__name__, tuple(copied) if kind is torch.Size else str(copied))
        if kind in _ATOMS:
            return ("atom", copied)
        items = _items(copied)
        if items is None:
            raise UnsupportedValueError(kind.__qualname__)
        if type(items) is list:
            return ("sequence", kind.__name__, copied.option, [self.whole(item) for item in items])
        pairs = [(self._key(key), self.whole(item)) for key, item in items.items()]
        if kind not in _MAPPINGS:
            return ("object", kind.__module__, kind.__qualname__, pairs)
        factory = getattr(getattr(copied, "option", None), "__name__", None)
        return ("mapping", kind.__name__, factory, pairs)

    def _key(self, key: Any) -> Any:
        if isinstance(key, Tensor) and id(key) in self._indices:
            return ("parameter", self._indices[id(key)])
        if type(key) is int and key in self._indices:
            return ("address", self._indices[key])
        if type(key) not in _ATOMS and not (type(key) is tuple and _ATOMS.issuperset(map(type, key))):
            raise UnsupportedValueError(f"{type(key).__qualname__} as a key")
        return self._with_identity(key, ("atom", key))


def _items(copied: Any) -> Any:
    return copied if type(copied) is dict else copied.items if type(copied) is TreeNode else None


def _kind(copied: Any) -> type:
    return copied.kind if type(copied) is TreeNode else type(copied)


def _is_same(after: Any, before: Any) -> bool:
    if isinstance(after, Tensor) or type(after) is not type(before):
        return False
    return after is before or ((type(after) in _ATOMS or type(after) is Frozen) and after == before)


class Merger:
    """Applies encoded values to one optimizer, in place where possible.

    `bind` returns the tensor for a description, given the tensor that is in its place now, if any.
    """

    def __init__(self, parameters: Sequence[Tensor], bind: Callable[[Any, Tensor | None], Tensor]) -> None:
        self._parameters = parameters
        self._taken: set[int] = set()
        self._bind = bind
        self._shared: dict[int, Any] = {}  # by number

    def merge(self, encoded: Any, existing: Any) -> Any:
        """Return the value for `encoded`. Raises RestoreError."""
        match encoded:
            case ("tensor", description):
                return self._bind(description, existing if isinstance(existing, Tensor) else None)
            case ("atom", value):
                return (
                    existing if type(existing) is type(value) in (str, bytes) and existing == value else value
                )
            case ("interned", text):
                return sys.intern(text)
            case ("shared", number, inner):
                if number not in self._shared:
                    # Two values must not become one, as they would if `existing` stood for both.
                    is_taken = id(existing) in self._taken or (
                        type(existing) is str and is_interned(existing)
                    )
                    self._shared[number] = merged = self.merge(inner, None if is_taken else existing)
                    self._taken.add(id(merged))
                return self._shared[number]
            case ("value", data):
                return serialization.from_bytes(data)
            case ("generator", data) if generators.is_generator(existing):
                generators.set_state_of(existing, serialization.from_bytes(data))
                return existing
            case ("dtype", name):
                return getattr(torch, name.removeprefix("torch."))
            case ("device", name):
                return torch.empty(0, device=torch.device(name).type).device
            case ("Size", sizes):
                return torch.Size(sizes)
            case ("patch", patch, removed) if existing is not None:
                self._patch(existing, patch, removed)
                return existing
            case ("sequence", kind, limit, items):
                return self._sequence(kind, limit, items, existing)
            case ("mapping", kind, factory, pairs):
                if type(existing).__name__ != kind:
                    classes: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict}
                    existing = classes[kind]() if kind in classes else defaultdict(_FACTORIES.get(factory))
                self.fill(existing, pairs)
                return existing
            case ("object", module, name, pairs):
                found = _find_class(module, name)
                if issubclass(found, Tensor):
                    return self._unflatten(found, pairs, existing)
                existing = existing if type(existing) is found else object.__new__(found)
                self.fill(vars(existing), pairs)
                return existing
        raise RestoreError(f"the replica's optimizer holds a {encoded[0]} that has no counterpart here")

    def fill(self, mapping: Any, pairs: Sequence[tuple[Any, Any]]) -> None:
        """Give a mapping exactly these items, in this order."""
        items = [(self._key(key), item) for key, item in pairs]
        merged = [(key, self.merge(item, mapping.get(key))) for key, item in items]
        mapping.clear()
        mapping.update(merged)

    def _unflatten(self, cls: Any, pairs: Sequence[tuple[Any, Any]], existing: Any) -> Tensor:
        """Invert `Copier._flatten`, into the inner tensors of `existing` where they fit."""
        existing = existing._local_tensor if isinstance(existing, DTensor) else existing
        names = existing.__tensor_flatten__()[0] if type(existing) is cls else ()
        parts: dict[str, Any] = {"inner": {name: getattr(existing, name) for name in names}}
        self.fill(parts, pairs)
        distribution = parts.pop("distribution")
        part = cls.__tensor_unflatten__(*parts.values())
        if distribution is None:
            return part
        for parameter in self._parameters:
            if isinstance(parameter, DTensor) and distribution_of(parameter) == distribution:
                return distributed(part, distribution, parameter)
        raise RestoreError(
            f"the replica's optimizer holds a {cls.__name__} that is sharded like no parameter"
        )

    def _patch(self, existing: Any, patch: Sequence[tuple[Any, Any]], removed: Sequence[Any]) -> None:
        target: Any = existing if isinstance(existing, (dict, list, deque)) else vars(existing)
        for encoded_key, item in patch:
            key = self._key(encoded_key)
            target[key] = self.merge(item, target.get(key) if isinstance(target, dict) else target[key])
        for key in removed:
            target.pop(self._key(key), None)

    def _sequence(self, kind: str, limit: int | None, items: Sequence[Any], existing: Any) -> Any:
        old = list(existing) if type(existing).__name__ == kind else []
        merged = [self.merge(item, old[at] if at < len(old) else None) for at, item in enumerate(items)]
        if kind == "tuple":
            is_same = (
                type(existing) is tuple and len(old) == len(merged) and all(map(operator.is_, old, merged))
            )
            return existing if is_same else tuple(merged)
        if type(existing).__name__ != kind:
            return merged if kind == "list" else deque(merged, limit)
        existing.clear()
        existing.extend(merged)
        return existing

    def _key(self, encoded: Any) -> Any:
        match encoded:
            case ("parameter", index):
                return self._parameters[index]
            case ("address", index):
                return id(self._parameters[index])
            case ("atom", str(text)):  # from a checkpoint of release 0.2.0
                return sys.intern(text)
        return self.merge(encoded, None)


def _find_class(module: str, name: str) -> type:
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    if not isinstance(found, type):
        raise RestoreError(f"the replica's optimizer holds a {module}.{name}, which is not defined here")
    return found
