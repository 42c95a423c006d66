"""Find the random generators that a data pipeline holds: in its dataset, transforms and collator."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Sequence
from types import FunctionType, ModuleType
from typing import Any

from torch import Tensor, nn

from keepstep.model_aware.loaders.components import (
    MAX_CONTAINER_ITEMS,
    is_map_loader,
    is_prepared,
    is_torch_loader,
)
from keepstep.model_aware.state import objects
from keepstep.worker.tensors import generators

_STAGE_METHODS = ("__getitem__", "__iter__", "__call__")
_SEEDING = frozenset({"seed", "manual_seed", "default_rng", "Random", "RandomState", "Generator"})


class PipelineGenerators:
    """The generators that can be reached from a loader now, except the global ones.

    Attributes:
        found: The generators by the expression that reaches them, in an order that is equal in every process.
        visited: All objects that the search visited, by the expression that reaches them.
        reached: The IDs of all objects that the search visited.
    """

    def __init__(self, loader: Any) -> None:
        self.found: dict[str, Any] = {}
        self.visited: dict[str, Any] = {}
        self._walker = objects.ObjectWalker("__main__")
        self._functions: list[FunctionType] = []
        loader = base_loader(loader)
        pending = [("loader", loader)]
        if is_torch_loader(loader):
            pending = [("loader.dataset", loader.dataset), ("loader.collate_fn", loader.collate_fn)]
        self.reached = set(map(id, objects.global_generators()))
        for name, value in pending:
            if id(value) in self.reached:
                continue
            self.reached.add(id(value))
            self.visited[name] = value
            if generators.is_generator(value):
                self.found[name] = value
            elif len(pending) < objects.MAX_OBJECTS:
                # An object that cannot be inspected must not stop training.
                with contextlib.suppress(Exception):
                    pending += (
                        child for child in self._children(name, value) if _may_hold_generator(child[1])
                    )

    def drawn_from(self) -> list[str]:
        """Return the names of those that some function other than a constructor uses without seeding."""
        uses = [set(one.__code__.co_names + one.__code__.co_freevars) for one in self._functions]
        drawn = []
        for name in self.found:
            users = [names for names in uses if name.rpartition(".")[2] in names]
            if users and all(map(_SEEDING.isdisjoint, users)):
                drawn.append(name)
        return drawn

    def _children(self, name: str, value: Any) -> Iterator[tuple[str, Any]]:
        kind = type(value)
        if isinstance(value, dict | list | tuple):
            if len(value) <= MAX_CONTAINER_ITEMS:
                items = value.items() if isinstance(value, dict) else enumerate(value)
                yield from ((f"{name}[{key!r}]", item) for key, item in items)
            return
        yield from ((name + suffix, one) for suffix, one in objects.bound_values(value).items())
        for function in (*self._walker.unwrap(value), *(one for _, one in self._walker.methods(value))):
            if function.__name__ != "__init__" and function not in self._functions:
                self._functions.append(function)
                yield from objects.outer_variables(function).items()
        is_stage = any(method in vars(base) for base in kind.__mro__ for method in _STAGE_METHODS)
        if isinstance(value, FunctionType | functools.partial) or kind.__module__.startswith("keepstep."):
            return
        if is_stage or self._walker.is_user_code(kind.__module__):
            members = objects.attributes(value)
            if is_torch_loader(value):
                members.pop("_iterator", None)
            elif isinstance(value, nn.Module) and members.get("_parameters"):
                return  # a model, not a transform
            yield from ((f"{name}.{key}", one) for key, one in members.items())


def _may_hold_generator(value: Any) -> bool:
    return not objects.is_proxy(type(value)) and not isinstance(
        value, (*objects.SCALARS, Tensor, ModuleType, type)
    )


def base_loader(loader: Any) -> Any:
    """Return the loader that an Accelerate loader wraps, or `loader` itself."""
    return loader.base_dataloader if is_prepared(loader) else loader


def with_pipeline_generators(known: Sequence[Any], loader: Any) -> list[Any]:
    """Return `known` and the other generators that `loader` draws from in this process."""
    if is_map_loader(loader) and loader.num_workers > 0:
        return list(known)
    found = PipelineGenerators(loader).found.values()
    return list({id(one): one for one in (*known, *found)}.values())
