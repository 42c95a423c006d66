"""Cells: the mutable places of an object graph. Each remembers its shallow contents and can be overwritten."""

from __future__ import annotations

import contextlib
import ctypes
import operator
import random
import sys
from collections import OrderedDict, deque
from collections.abc import Iterator
from itertools import chain, compress, islice
from types import ModuleType
from typing import Any

import torch

from keepstep.transparent.loaders.checksums import is_array, memory_checksum, memory_of
from keepstep.transparent.loaders.packing import pack, unpack
from keepstep.worker.tensors.generators import host_generators

SCALARS = frozenset({type(None), bool, int, float, complex, str, bytes})
CONTAINERS = (dict, list, set, deque, bytearray)
SMALL_ITEMS = 64  # larger containers are sampled
SAMPLED_ITEMS = 8
SMALL_ARRAY_BYTES = 16 << 10  # larger arrays are sampled
ATTRIBUTES = "__dict__"

Contents = tuple[Any, ...]


class Cell:
    """One mutable place.

    Attributes:
        target: The object that holds it.
        name: A variable of `target`, ATTRIBUTES for all its attributes, or "" for its items or inner state.
        contents: What it held when the cell was made, or None if that was too large to copy.
        sampled: Whether it stands for siblings that have no cell, because it lies in a large container.
        holds_iterator: Whether it holds a native iterator, which advances without changing the cell.
    """

    __slots__ = ("_sample", "contents", "holds_iterator", "name", "path", "sampled", "target")

    def __init__(self, path: str, target: Any, name: str, *, sampled: bool, copy_items: int) -> None:
        self.path, self.target, self.name, self.sampled = path, target, name, sampled
        self.holds_iterator = False
        self._sample = None if name else _sample(target)
        copied = self._sample is None or (not is_array(target) and len(target) <= copy_items)
        self.contents: Contents | None = read(target, name) if copied else None

    def has_changed(self, *, exactly: bool) -> bool:
        """Compare with the remembered contents. Unless `exactly`, only a sample of a large container counts."""
        if self._sample is not None and not _same(self._sample, _sample(self.target) or ()):
            return True
        if self.contents is None or (self._sample is not None and not exactly):
            return False
        return not _same(self.contents, read(self.target, self.name))

    def has_only_grown(self) -> bool:
        """Whether entries were only added, removed or filled in, as in a cache or a lazily opened handle."""
        if self.contents is None:
            return True
        now = read(self.target, self.name)
        if self.name == ATTRIBUTES or (not self.name and isinstance(self.target, dict)):
            before, after = _as_dict(self.contents), _as_dict(now)
            pairs = [(value, after[key]) for key, value in before.items() if key in after]
        else:
            pairs = (
                []
                if not self.name and isinstance(self.target, set)
                else list(zip(self.contents, now, strict=False))
            )
        return all(old is None or _same((old,), (new,)) for old, new in pairs)


def is_generator(value: object) -> bool:
    """Return whether `value` is a random number generator whose state is in host memory."""
    kind = type(value)
    if issubclass(kind, torch.Generator):
        return value.device.type == "cpu"  # type: ignore[attr-defined]
    if issubclass(kind, random.Random):
        return not issubclass(kind, random.SystemRandom)
    numpy = sys.modules.get("numpy.random")
    return numpy is not None and issubclass(kind, (numpy.Generator, numpy.RandomState, numpy.BitGenerator))


@contextlib.contextmanager
def preserving_global_generators() -> Iterator[None]:
    """Undo the block's draws from the global generators."""
    states = [(generator, read(generator, "")) for generator in host_generators().values()]
    try:
        yield
    finally:
        for generator, state in states:
            write(generator, "", state)


def read(target: Any, name: str) -> Contents:
    """Return a cell's current contents: references to its values, or the bytes of a generator or an array."""
    if name == ATTRIBUTES:
        attributes = vars(target)
        return (*attributes, *attributes.values())
    if name:
        try:
            shared = issubclass(type(target), (type, ModuleType))
            return (vars(target)[name] if shared else object.__getattribute__(target, name),)
        except (KeyError, AttributeError, ValueError):
            return ()
    if (base := _container_type(target)) is not None:
        return (
            (*base.keys(target), *base.values(target))
            if issubclass(base, dict)
            else (*base.__iter__(target),)
        )
    if is_array(target):
        memory = memory_of(target)
        return (ctypes.string_at(*memory),) if memory and memory[1] else ()
    return (_generator_state(target),)


def write(target: Any, name: str, contents: Contents) -> None:
    """Make a cell hold what `read` returned, without running the script's code."""
    if name == ATTRIBUTES:
        attributes, wanted = vars(target), _as_dict(contents)
        attributes.update(wanted)  # never empty in between, because other threads may be using the object
        for key in attributes.keys() - wanted.keys():
            del attributes[key]
    elif name:
        owner: Any = type if issubclass(type(target), type) else object
        if contents:
            owner.__setattr__(target, name, contents[0])
        elif read(target, name):
            owner.__delattr__(target, name)
    elif (base := _container_type(target)) is not None:
        base.clear(target)
        if issubclass(base, dict):
            for key, value in _as_dict(contents).items():
                base.__setitem__(target, key, value)
        else:
            (base.update if base is set else base.extend)(target, contents)
    elif not is_array(target):
        _set_generator_state(target, contents[0])
    elif contents:
        memory = memory_of(target)
        if memory is None or memory[1] != len(contents[0]):
            raise ValueError("an array has changed its size or layout")
        ctypes.memmove(memory[0], contents[0], memory[1])


def sampled_items(container: Any) -> list[tuple[Any, Any]]:
    """Return a few (key or index, value) pairs of a large container."""
    if isinstance(container, (list, tuple, bytearray)):
        last = len(container) - 1
        positions = [last * n // (SAMPLED_ITEMS - 1) for n in range(SAMPLED_ITEMS)]
        base: Any = next(one for one in (list, tuple, bytearray) if isinstance(container, one))
        return [(position, base.__getitem__(container, position)) for position in positions]
    half = SAMPLED_ITEMS // 2
    if isinstance(container, dict):
        return [*islice(dict.items(container), half), *islice(reversed(dict.items(container)), half)]
    if isinstance(container, deque):
        return [(position, container[position]) for position in range(-half, half)]
    return []


def _sample(target: Any) -> Contents | None:
    """Return a summary of a large container or array, or None for anything small."""
    if (base := _container_type(target)) is not None:
        size = base.__len__(target)
        return (size, *chain.from_iterable(sampled_items(target))) if size > SMALL_ITEMS else None
    if is_array(target) and (memory := memory_of(target)) and memory[1] > SMALL_ARRAY_BYTES:
        return (memory[1], memory_checksum(*memory))
    return None


def _container_type(target: object) -> Any:
    kind = type(target)
    if kind in CONTAINERS:
        return kind
    return next((base for base in (OrderedDict, *CONTAINERS) if issubclass(kind, base)), None)


def _as_dict(contents: Contents) -> dict[Any, Any]:
    half = len(contents) // 2
    return dict(zip(contents[:half], contents[half:], strict=True))


def _same(first: Contents, second: Contents) -> bool:
    if len(first) != len(second):
        return False
    distinct = compress(zip(first, second, strict=True), map(operator.is_not, first, second))
    return all(type(one) is type(other) and type(one) in SCALARS and one == other for one, other in distinct)


def _generator_state(generator: Any) -> bytes:
    if isinstance(generator, torch.Generator):
        state = generator.get_state()
        return ctypes.string_at(state.data_ptr(), state.nbytes)
    if isinstance(generator, random.Random):
        return pack(random.Random.getstate(generator))
    if hasattr(generator, "get_state"):
        return pack(generator.get_state(legacy=False))
    return pack(getattr(generator, "bit_generator", generator).state)


def _set_generator_state(generator: Any, state: bytes) -> None:
    if isinstance(generator, torch.Generator):
        generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
    elif isinstance(generator, random.Random):
        random.Random.setstate(generator, unpack(state))
    elif hasattr(generator, "set_state"):
        generator.set_state(unpack(state))
    else:
        getattr(generator, "bit_generator", generator).state = unpack(state)
