"""Bounded traversal of the objects that a frame can reach. It keeps no references to them."""

from __future__ import annotations

import argparse
import functools
import inspect
import io
import re
import sys
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import islice
from types import (
    BuiltinMethodType,
    CodeType,
    FrameType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple

from torch import Generator, Tensor, cuda, nn, strided
from torch.jit import ScriptModule
from torch.optim import Optimizer
from torch.quasirandom import SobolEngine

from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.worker.tensors import generators

MAX_OBJECTS = 2000
MAX_ITEMS = 32  # of each container
MAX_DEPTH = 8
MAX_CHECKSUM_BYTES = 16 << 20
SCALARS = (int, float, str, bytes, type(None))
CONTAINERS = (dict, list, tuple, deque, set)
INSTRUMENTS = re.compile(r"(timer|clock)s?$|stopwatch|progress_?bar|profiler|tqdm", re.IGNORECASE)
_MODULE_INTERNALS = frozenset(vars(nn.Module()))
_DYNAMIC_ACCESS = frozenset(
    ("__dict__", "__getstate__", "__slots__", "vars", "getattr", "setattr", "asdict", "fields", "pickle")
)


class Path(NamedTuple):
    """The path to a value: an expression, the value's data flow keys, and those of its owners."""

    text: str
    keys: frozenset[str]
    owners: tuple[frozenset[str], ...] = ()

    def child(self, suffix: str, *keys: str) -> Path:
        return Path(self.text + suffix, frozenset(keys), (*self.owners, self.keys))


def variables(frame: FrameType) -> dict[str, Any]:
    """Return the frame's globals and locals."""
    found = {**frame.f_globals, **local_variables(frame)}
    return {name: value for name, value in found.items() if not name.startswith("__")}


def local_variables(frame: FrameType, names: Collection[str] | None = None) -> dict[str, Any]:
    """Return those of the frame's locals that are assigned. By default, all names are looked up."""
    local = frame.f_locals
    found = dict(local) if names is None else {name: local[name] for name in names if name in local}
    # Before Python 3.13 the frame caches this copy of its locals, which would keep activations alive.
    # More than three references mean that the script holds it too, through locals().
    cached = type(local) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if cached and sys.getrefcount(local) <= 3:
        for name in frame.f_code.co_varnames + frame.f_code.co_cellvars + frame.f_code.co_freevars:
            local.pop(name, None)
    return found


def attributes(value: Any) -> dict[str, Any]:
    """Return an instance's dictionary or, if it has none, the slots that its own class declares.

    `attributes_of` in `keepstep.system.attributes` finds more slots. But checkpoints store a loader's generators by
    position, so a search that found one more could not load them.
    """
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        slots = (name for name, one in vars(type(value)).items() if type(one) is MemberDescriptorType)
        return (
            {name: getattr(value, name, None) for name in slots} if hasattr(type(value), "__slots__") else {}
        )


def global_generators() -> list[Any]:
    """Return the default generators of torch, `random` and numpy, which every record holds."""
    return [*generators.host_generators().values(), *cuda.default_generators]


def bound_values(value: Any) -> dict[str, Any]:
    """Return the receiver, arguments or defaults that a callable carries, by the suffix that reaches them."""
    if isinstance(value, FunctionType):
        return {".__defaults__": value.__defaults__} if value.__defaults__ else {}
    if isinstance(value, functools.partial):
        return {".func": value.func, ".args": value.args, ".keywords": value.keywords}
    is_method = isinstance(value, MethodType | BuiltinMethodType | MethodWrapperType)
    owner = getattr(value, "__self__", None) if is_method or "cython" in type(value).__name__ else None
    return {} if owner is None or issubclass(type(owner), ModuleType | type) else {".__self__": owner}


def outer_variables(function: FunctionType) -> dict[str, Any]:
    """Return the globals and closure variables that a function uses."""
    namespace = function.__globals__
    used = {name: namespace[name] for name in _names(function.__code__) if name in namespace}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            used[name] = cell.cell_contents
        except ValueError:  # not assigned yet
            continue
    return used


def _names(code: CodeType) -> list[str]:
    """Return the global and attribute names in a function, including its comprehensions and inner functions."""
    inner = (name for one in code.co_consts if isinstance(one, CodeType) for name in _names(one))
    return [*code.co_names, *inner]


def is_proxy(kind: type) -> bool:
    """Return whether even `isinstance` could run code on objects of this type."""
    return kind in weakref.ProxyTypes or any("__class__" in vars(base) for base in kind.__mro__[:-1])


def storage_address(tensor: Tensor) -> int:
    """Identify the memory that a tensor shares with its views."""
    try:
        return getattr(tensor, "_local_tensor", tensor).untyped_storage().data_ptr() or id(tensor)
    except RuntimeError:  # sparse tensors and wrapper subclasses
        return id(tensor)


def identity(value: Any) -> int:
    """Return the number under which `owned_ids` lists a value."""
    return storage_address(value) if isinstance(value, Tensor) else id(value)


def owned_ids(roots: Iterable[Any]) -> set[int]:
    """Return the IDs and storage addresses of what `roots` hold, stopping at modules and optimizers."""
    found: set[int] = set()
    pending = list(roots)
    for value in pending:
        if (
            id(value) in found
            or is_proxy(type(value))
            or isinstance(value, (*SCALARS, nn.Module, ModuleType, FunctionType, type))
        ):
            continue
        found.add(id(value))
        if isinstance(value, Tensor):
            found.add(storage_address(value))
        elif _is_numpy(value, "Generator"):
            found.add(id(value.bit_generator))
        elif isinstance(value, Optimizer):
            found.update(map(id, value.param_groups))
        elif len(pending) < MAX_OBJECTS:
            if isinstance(value, CONTAINERS):
                pending += islice(value.values() if isinstance(value, dict) else value, MAX_ITEMS)
            else:
                pending += attributes(value).values()
    return found


def _is_numpy(value: Any, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get("numpy.random"), name, ()))


def _sequence_position(value: Any) -> int | None:
    """Return the position of a random source that `run.protect` does not accept, or None for other values."""
    if isinstance(value, SobolEngine):
        return value.num_generated
    if _is_numpy(value, "SeedSequence"):
        return int(value.n_children_spawned)
    return hash(repr(value.state)) if _is_numpy(value, "BitGenerator") else None


def is_random_source(value: Any) -> bool:
    """Return whether `value` is a random generator of any kind, whether or not it can be registered."""
    return generators.is_generator(value) or _sequence_position(value) is not None


def holds_array(value: Any) -> bool:
    """Return whether `value` is a tensor or array of several elements, or a container that starts with one."""
    if isinstance(value, CONTAINERS):
        value = next(iter(value.values() if isinstance(value, dict) else value), None)
    if isinstance(value, Tensor):
        return value.numel() > 1
    numpy = sys.modules.get("numpy")
    return bool(numpy and isinstance(value, numpy.ndarray) and value.size > 1)


def fingerprint(
    value: Any, registered: set[int], *, sample: bool = False, written: bool = False
) -> tuple[str, Any] | None:
    """Return the value's kind and a token that changes with it, or None if it has no state of its own.

    With `sample`, a few values of a bare tensor are read too, which waits for its device.
    With `written`, all of a numpy array is read, or it is assumed to change if it is too large for that.
    """
    numpy = sys.modules.get("numpy")
    if isinstance(value, SCALARS) or (numpy and isinstance(value, numpy.generic)):
        return "scalar", (len(value), value[:256]) if isinstance(value, str | bytes) else repr(value)
    if isinstance(value, Tensor):
        version = 0 if value.is_inference() else value._version
        return "tensor", version if isinstance(value, nn.Parameter) else (
            id(value),
            storage_address(value),
            version,
            _sample(value) if sample else "",
        )
    if numpy and type(value) is numpy.ndarray:
        if written and not value.dtype.hasobject:
            return "tensor", zlib.crc32(value.tobytes()) if value.nbytes <= MAX_CHECKSUM_BYTES else object()
        return "tensor", hash(value.flat[:: value.size // 256 + 1].tobytes())
    if isinstance(value, nn.Module):
        tensors = [*islice(value.parameters(), MAX_ITEMS), *islice(value.buffers(), MAX_ITEMS)]
        if any(storage_address(one) in registered for one in tensors):
            return None
        return "module", {
            id(one): (one._version, _sample(one) if isinstance(one, nn.Parameter) else "")
            for one in tensors
            if not one.is_inference()
        }
    if id(value) in registered:
        return None
    if (position := _sequence_position(value)) is not None:
        return "sequence", position
    if isinstance(value, Generator):
        return "generator", bytes(value.get_state().tolist())
    if generators.is_generator(value):
        return "generator", hash(repr(generators.state_of(value)))
    if isinstance(value, CONTAINERS):
        return "container", len(value)
    if isinstance(value, io.IOBase) and (value.closed or value.writable()):
        return None
    if isinstance(value, Iterator) and not (inspect.isgenerator(value) and value.gi_running):
        return "iterator", None
    return None


def _sample(tensor: Tensor) -> str:
    """Read a few values of a weight, because writes through `.data` do not change its version."""
    plain = type(tensor) in (nn.Parameter, Tensor) and tensor.layout is strided and not tensor.is_meta
    if not (plain and tensor.is_contiguous() and tensor.untyped_storage().nbytes()):
        return ""
    return repr(tensor.detach().view(-1)[:8].tolist())


def differs(before: tuple[str, Any], after: tuple[str, Any]) -> bool:
    """Compare two fingerprints. An iterator's position is hidden, so it is assumed to change."""
    if before[0] == after[0] == "module":  # FSDP swaps a module's parameters without changing them
        return any(before[1].get(key, mark) != mark for key, mark in after[1].items())
    return before != after or after[0] == "iterator"


class ObjectWalker:
    """Visits user objects breadth first. `package` is user code even if it is installed.

    Attributes:
        assigned: The loop's assigned keys. Only such attributes of a library's modules are visited.
        read_by_library: The paths of those attributes.
        saved: The attributes that a registered object saves, by its ID. They are not visited.
    """

    def __init__(self, package: str) -> None:
        self._user_modules = {"__main__": True}
        self._package = package
        self.assigned: Collection[str] = ()
        self.read_by_library: set[str] = set()
        self.saved: Mapping[int, Collection[str]] = {}

    def is_user_code(self, module: str) -> bool:
        if module not in self._user_modules:
            file = attributes(sys.modules.get(module)).get("__file__")
            top = str(module).partition(".")[0]
            library = not file or origin_of(file) is not CodeOrigin.SCRIPT or top == "torch"
            self._user_modules[module] = top == self._package or not library
        return self._user_modules[module]

    def methods(self, value: Any) -> Iterator[tuple[str, FunctionType]]:
        """Yield the user-defined methods of an object, and a module's hooks as `forward`."""
        for base in type(value).__mro__:
            if self.is_user_code(base.__module__):
                for name, member in vars(base).items():
                    function = member.fget if type(member) is property else member
                    if isinstance(function, FunctionType | classmethod | staticmethod):
                        yield from ((name, one) for one in self.unwrap(function))
        if isinstance(value, nn.Module) and not isinstance(value, ScriptModule):
            for hook in (*value._forward_pre_hooks.values(), *value._forward_hooks.values()):
                yield from (("forward", one) for one in self.unwrap(hook))

    def saved_attributes(self, value: Any) -> set[str] | None:
        """Return the names that the user's `state_dict` and `load_state_dict` use, or None if that is unknown."""
        methods = list(self.methods(value))
        pending = ["state_dict", "load_state_dict"]
        bases = (base for base in type(value).__mro__ if not self.is_user_code(base.__module__))
        if not set(pending) <= dict(methods).keys() or any("state_dict" in vars(base) for base in bases):
            return None
        for name in pending:
            for function in (one for key, one in methods if key == name):
                if any(map(self.unwrap, outer_variables(function).values())):
                    return None  # a helper function may save any attribute
                pending += set(_names(function.__code__)).difference(pending)
        return None if _DYNAMIC_ACCESS.intersection(pending) else set(pending)

    def unwrap(self, value: Any) -> list[FunctionType]:
        """Return the user function behind a method or a decorator, if there is one."""
        if isinstance(value, MethodType | classmethod | staticmethod):
            value = value.__func__
        if isinstance(value, FunctionType):
            value = inspect.unwrap(value)
        return [value] if isinstance(value, FunctionType) and self.is_user_code(value.__module__) else []

    def walk(self, roots: dict[str, Any], skip: Callable[[Path, Any], bool]) -> Iterator[tuple[Path, Any]]:
        """Yield each reachable object once, by its shortest path that is not skipped."""
        pending = [(Path(name, frozenset({name})), value) for name, value in roots.items()]
        seen: set[int] = set()
        expanded: set[int] = set()  # functions whose globals and closures are queued
        for path, value in pending:
            if id(value) in seen or is_proxy(type(value)) or skip(path, value):
                continue
            yield path, value
            if not isinstance(value, SCALARS):
                seen.add(id(value))
                if len(path.owners) < MAX_DEPTH and len(pending) < MAX_OBJECTS:
                    pending += islice(self._children(path, value, expanded), MAX_OBJECTS - len(pending))

    def _children(self, path: Path, value: Any, expanded: set[int]) -> Iterator[tuple[Path, Any]]:
        kind = type(value)
        if isinstance(value, CONTAINERS):
            items = [f"{key}[]" for key in path.keys]
            for key, item in list(
                islice(value.items() if isinstance(value, dict) else enumerate(value), MAX_ITEMS)
            ):
                if isinstance(key, str):
                    yield path.child(f"[{key!r}]", f".{key}", *items), item
                else:
                    yield path.child(f"[{key if type(key) is int else id(key)}]", *path.keys, *items), item
            return
        for function in (*self.unwrap(value), *(method for _, method in self.methods(value))):
            if id(function) in expanded:
                continue
            expanded.add(id(function))
            yield from (
                (Path(name, frozenset({name})), one) for name, one in outer_variables(function).items()
            )
        if self.unwrap(value) or not isinstance(value, FunctionType):
            for suffix, bound in bound_values(value).items():
                if suffix != ".__self__" or isinstance(bound, Iterator) or is_random_source(bound):
                    yield path.child(suffix, *path.keys), bound
        if _is_numpy(value, "Generator"):  # its saved state omits how often spawn() was called
            seeds = getattr(value.bit_generator, "seed_seq", None)
            yield path.child(".bit_generator.seed_seq", *path.keys), seeds
        members: dict[str, Any] = {}
        if isinstance(value, ModuleType | type):
            if self.is_user_code(value.__module__ if isinstance(value, type) else value.__name__):
                members = dict(vars(value))
        elif isinstance(value, nn.Module):
            members = dict(value._modules.items())
            if self.is_user_code(kind.__module__) and kind.get_extra_state is nn.Module.get_extra_state:
                members |= {name: one for name, one in vars(value).items() if name not in _MODULE_INTERNALS}
            elif kind.get_extra_state is nn.Module.get_extra_state:
                for name, one in attributes(value).items():
                    if f".{name}" in self.assigned and name not in _MODULE_INTERNALS:
                        members[name] = one
                        self.read_by_library.add(f"{path.text}.{name}")
        elif self.is_user_code(kind.__module__) or kind in (SimpleNamespace, argparse.Namespace):
            members = attributes(value)
        elif not kind.__module__.startswith("keepstep."):
            members = {name: one for name, one in attributes(value).items() if is_random_source(one)}
        for name, member in members.items():
            if not name.startswith("__") and name not in self.saved.get(id(value), ()):
                yield path.child(f"[{name}]" if name.isdecimal() else f".{name}", f".{name}"), member
