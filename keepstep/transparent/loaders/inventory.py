"""Finds the mutable places that a loader worker's code can reach, with a bounded amount of work.

A snapshot of the dataset in each worker would cost as much as the dataset. An inventory only tells what has
changed since it was taken, which is little or nothing for most datasets.
"""

from __future__ import annotations

import builtins
import ctypes
import dis
import enum
import functools
import io
import logging
import sys
from collections import deque
from collections.abc import Iterable, Mapping
from multiprocessing.sharedctypes import SynchronizedBase
from types import CellType, CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import torch
from torch.utils.data.dataloader import DataLoader, _BaseDataLoaderIter

from keepstep.transparent.loaders import cells
from keepstep.transparent.loaders.cells import ATTRIBUTES, CONTAINERS, SCALARS, SMALL_ITEMS, Cell
from keepstep.transparent.loaders.checksums import is_array, memory_of
from keepstep.transparent.loaders.shared_values import SharedValue
from keepstep.transparent.snapshot import is_user_module

MAX_CELLS = 5000
LONG_TEXT = 1024
_NOT_ENTERED = (
    *(DataLoader, _BaseDataLoaderIter, torch.optim.Optimizer, torch.Tensor, io.IOBase),
    *(logging.Logger, logging.Handler, enum.Enum, ModuleType),
)
_PROCESS_PACKAGES = ("keepstep", "multiprocessing", "threading", "queue", "concurrent", "asyncio", "weakref")
_DRIVER_SUFFIXES = ("Trainer", "Accelerator", "Fabric")


class Inventory:
    """The cells that are reachable from some roots, nearest first.

    Args:
        roots: The objects to start from, by name.
        copy_items: The size up to which the items of a container are remembered.

    Attributes:
        objects: Every object that was reached, by a path that is equal in processes with an equal history.
        shared: The tensors in shared memory, which all processes see alike.
        shared_values: The ctypes objects, such as that of a `multiprocessing.Value`.
        omission: Names the first object that MAX_CELLS has left out, or is "".
    """

    def __init__(self, roots: Mapping[str, object], *, copy_items: int) -> None:
        self.cells: list[Cell] = []
        self.objects: dict[str, Any] = {}
        self.shared: list[torch.Tensor] = []
        self.shared_values: list[Any] = []
        self._copy_items = copy_items
        self._seen: set[object] = set()
        self._waiting: deque[tuple[str, Any, bool]] = deque()
        self._reach(roots.items(), sampled=False)
        while self._waiting and len(self.cells) < MAX_CELLS:
            self._enter(*self._waiting.popleft())
        skipped = next((path for path, _, sampled in self._waiting if not sampled), "")
        self.omission = (
            skipped and f"changes to {skipped} are not tracked, because {MAX_CELLS} objects are nearer"
        )
        self._waiting.clear()

    def _reach(
        self, children: Iterable[tuple[str, Any]], *, sampled: bool, holder: Cell | None = None
    ) -> None:
        for path, value in children:
            kind = type(value)
            if kind in SCALARS and not (kind in (str, bytes) and len(value) > LONG_TEXT):
                continue
            if _is_native_iterator(value):
                if holder is not None:
                    holder.holds_iterator = True
            elif id(value) not in self._seen and path not in self.objects:
                self._seen.add(id(value))
                self.objects[path] = value
                self._waiting.append((path, value, sampled))

    def _add(self, path: str, target: Any, name: str, sampled: bool) -> Cell:
        cell = Cell(path, target, name, sampled=sampled, copy_items=self._copy_items)
        self.cells.append(cell)
        return cell

    def _add_variable(self, path: str, target: Any, name: str, sampled: bool) -> None:
        if (id(target), name) not in self._seen:
            self._seen.add((id(target), name))
            cell = self._add(path, target, name, sampled)
            self._reach([(path, value) for value in cell.contents or ()], sampled=sampled, holder=cell)

    def _enter(self, path: str, value: Any, sampled: bool) -> None:
        kind = type(value)
        if cells.is_generator(value):
            self._add(path, value, "", sampled)
        elif is_array(value):
            self._enter_array(path, value, sampled)
        elif issubclass(kind, SynchronizedBase):
            self.shared_values.append(value.get_obj())
        elif issubclass(kind, (ctypes._SimpleCData, ctypes.Array, ctypes.Structure)):
            self.shared_values.append(value)
        elif kind is FunctionType:
            self._enter_function(path, value, sampled)
        elif issubclass(kind, type):
            self._enter_class(value)
        elif kind is CellType:
            self._add_variable(f"{path}.cell_contents", value, "cell_contents", sampled)
        elif names := _wrapped_names(kind):
            self._reach([(f"{path}.{name}", getattr(value, name)) for name in names], sampled=sampled)
        elif kind not in SCALARS and not _is_boundary(value):
            if issubclass(kind, (*CONTAINERS, tuple)):
                self._enter_container(path, value, sampled)
            self._enter_instance(path, value, sampled)

    def _enter_array(self, path: str, array: Any, sampled: bool) -> None:
        if type(array) is torch.Tensor and array.is_shared():
            self.shared.append(array)
        elif memory_of(array) and (type(array) is torch.Tensor or _is_private_and_writable(array)):
            self._add(path, array, "", sampled)

    def _enter_container(self, path: str, container: Any, sampled: bool) -> None:
        cell = None if isinstance(container, tuple) else self._add(f"{path}[]", container, "", sampled)
        if isinstance(container, set):  # its order, and so the paths, would differ between processes
            return
        items: Iterable[tuple[Any, Any]]
        if len(container) > SMALL_ITEMS:
            items, sampled = cells.sampled_items(container), True
        else:
            items = dict.items(container) if isinstance(container, dict) else enumerate(container)
        labelled = [
            (f"{path}[{key!r}]" if type(key) in SCALARS else f"{path}[#{position}]", item)
            for position, (key, item) in enumerate(items)
        ]
        self._reach(labelled, sampled=sampled, holder=cell)

    def _enter_instance(self, path: str, value: Any, sampled: bool) -> None:
        kind = type(value)
        if kind.__dictoffset__ and isinstance(vars(value), dict):
            cell = self._add(f"{path}.*", value, ATTRIBUTES, sampled)
            self._seen.add(id(vars(value)))
            self._reach(
                [(f"{path}.{key}", item) for key, item in vars(value).items()], sampled=sampled, holder=cell
            )
        for base in kind.__mro__:
            if "__slots__" in vars(base):
                for name, slot in vars(base).items():
                    if type(slot) is MemberDescriptorType:
                        self._add_variable(f"{path}.{name}", value, name, sampled)
        self._enter_class(kind)

    def _enter_class(self, kind: type) -> None:
        for base in kind.__mro__:
            if (id(base), "") in self._seen or not _is_users(base.__module__):
                continue
            self._seen.add((id(base), ""))
            for name, value in vars(base).items():
                path = f"{base.__module__}.{base.__qualname__}.{name}"
                if type(value) is FunctionType or _wrapped_names(type(value)):
                    self._reach([(path, value)], sampled=False)
                elif not name.startswith(("__", "_abc_")) and not hasattr(type(value), "__get__"):
                    self._add_variable(path, base, name, False)

    def _enter_function(self, path: str, function: FunctionType, sampled: bool) -> None:
        closure = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        self._reach([(f"{path}.<{name}>", cell) for name, cell in closure], sampled=sampled)
        module = sys.modules.get(function.__globals__.get("__name__", ""))
        if module is None or not is_user_module(module):
            return
        own = {"__defaults__": function.__defaults__, ATTRIBUTES: vars(function)}
        self._reach([(f"{path}.{name}", value) for name, value in own.items() if value], sampled=sampled)
        variables, attributes = _names_used_by(function.__code__)
        # A spawned process runs the functions of `__main__` with globals that are not its module's.
        if function.__globals__ is not vars(module):
            self._reach([(module.__name__, function.__globals__)], sampled=False)
            return
        for name in variables:
            if name not in vars(module) and name in vars(builtins):
                continue
            self._add_variable(f"{module.__name__}.{name}", module, name, False)
            other = vars(module).get(name)
            if type(other) is ModuleType and is_user_module(other):
                for attribute in attributes:
                    if attribute in vars(other):
                        self._add_variable(f"{other.__name__}.{attribute}", other, attribute, False)


@functools.lru_cache(maxsize=1024)
def _names_used_by(code: CodeType) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the global variables that a function and its inner functions use, and all names in them."""
    variables = {one.argval for one in dis.get_instructions(code) if one.opname.endswith("_GLOBAL")}
    names = set(code.co_names)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            inner_variables, inner_names = _names_used_by(constant)
            variables.update(inner_variables)
            names.update(inner_names)
    return tuple(sorted(variables)), tuple(sorted(names))


def _wrapped_names(kind: type) -> tuple[str, ...]:
    """Return the attributes through which an immutable wrapper refers to other objects."""
    if kind is MethodType:
        return ("__self__", "__func__")
    if kind is functools.partial:
        return ("func", "args", "keywords")
    if kind is SharedValue:
        return ("entry",)
    if kind is property:
        return ("fget",)
    return ("__func__",) if kind in (staticmethod, classmethod) else ()


def _is_users(module_name: object) -> bool:
    module = sys.modules.get(module_name) if isinstance(module_name, str) else None
    return module is not None and is_user_module(module)


def _is_native_iterator(value: object) -> bool:
    kind = type(value)
    if issubclass(kind, io.IOBase):
        try:
            return bool(value.readable() and not value.writable())  # type: ignore[attr-defined]
        except (OSError, ValueError):
            return False
    advance = next((vars(base)["__next__"] for base in kind.__mro__ if "__next__" in vars(base)), None)
    return advance is not None and type(advance) is not FunctionType


def _is_private_and_writable(array: Any) -> bool:
    """Whether a numpy array can change in this process alone, unlike one over a file or shared memory."""
    owner = array
    while is_array(owner) and type(owner) is not torch.Tensor and owner.base is not None:
        owner = owner.base
    private = not owner.is_shared() if type(owner) is torch.Tensor else is_array(owner)
    return bool(array.flags.writeable and private)


def _is_boundary(value: Any) -> bool:
    """Whether an object belongs to the process or to training. A collate method's object may lead to either."""
    kind = type(value)
    if issubclass(kind, _NOT_ENTERED) or str(kind.__module__).partition(".")[0] in _PROCESS_PACKAGES:
        return True
    if issubclass(kind, torch.nn.Module):  # transforms are modules too, but have no parameters
        return any(parameter.requires_grad for parameter in torch.nn.Module.parameters(value))
    return any(
        base.__name__.endswith(_DRIVER_SUFFIXES) and not _is_users(base.__module__) for base in kind.__mro__
    )
