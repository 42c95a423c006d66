"""Reports the first in-place write to a guarded storage, before it happens.

A survivor cannot know whether its replica will fail later in the segment, so it must copy a tensor before it
overwrites it. Writes are seen through any alias of the storage: `.data`, a view, or an entry of a `state_dict`.
Writes through NumPy and compiled code are not seen, nor are those of a library's `out=`.
"""

from __future__ import annotations

import _io
import atexit
import contextlib
import functools
import os
import re
import sys
from collections.abc import Callable, Mapping, Set
from itertools import repeat
from types import MethodDescriptorType, ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from keepstep.patching.builtin_functions import can_redirect, implementation_of, redirect
from keepstep.patching.patches import Patches
from keepstep.patching.pytorch import torch_patches
from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.transparent.tensors.storages.slots import written_keys
from keepstep.worker.process.columns import run_all
from keepstep.worker.process.forked_children import never_free
from keepstep.worker.process.uncompiled import never_compile

_OPERATORS = "setitem iadd isub imul itruediv ifloordiv imod ipow iand ior ixor ilshift irshift"
# These change how a tensor views its storage, or its flags, and leave the bytes alone.
_METADATA = """
    as_strided_ detach_ rename_ requires_grad_ resize_ resize_as_ resize_as_sparse_ set_ share_memory_
    sparse_resize_ sparse_resize_and_clear_ squeeze_ swapaxes_ swapdims_ t_ transpose_ unsqueeze_
"""
# A call such as `torch.clamp_(w)`, or such as `torch.mul(w, f(g(x)), out=w)`.
_WRITING_CALL = re.compile(rb"\btorch\.(\w+_(?=\()|\w+(?=\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*?\bout\s*=))")

_guarded: dict[int, Callable[[int], None]] = {}  # by `UntypedStorage._cdata`
_patches = Patches()


def guard(callbacks: Mapping[int, Callable[[int], None]]) -> None:
    """Call each callback once with its key, on the thread that is about to write the storage of that key."""
    _intercept_scripts_functions()
    _guarded.update(callbacks)


def unguard(keys: Set[int]) -> None:
    if _guarded.keys() <= keys:  # the process has one rank, except in tests
        _guarded.clear()
    else:
        run_all(map(_guarded.pop, keys, repeat(None)))


def announce_write(tensor: Any) -> None:
    """Report a coming write to a tensor. Any other value is ignored."""
    try:
        key = torch._C._storage_id(tensor._local_tensor if isinstance(tensor, DTensor) else tensor)  # type: ignore[attr-defined]
    except (RuntimeError, TypeError):  # it has no storage, or the call is about to be rejected
        return
    written_keys.add(key)
    if (before_write := _guarded.pop(key, None)) is not None:
        before_write(key)


class _WritingMethod:
    """Stands for an in-place method of `Tensor`, and announces the write when the method is looked up.

    The lookup returns PyTorch's own method. So tracebacks are unchanged, and so are the tables in which tensor
    subclasses find `Tensor.copy_` and the others by identity. Only code that reads the dictionary of the class finds
    this object, as Dynamo does to tell whether a subclass overrides a method. So it equals the original.
    """

    __slots__ = ("_bind", "_guarded", "original")

    def __init__(self, original: Any) -> None:
        self.original, self._bind = original, original.__get__
        self._guarded = _guarded  # a script's `__del__` may run after this module's globals are gone

    def __get__(self, tensor: Tensor | None, owner: type | None = None) -> Any:
        if tensor is None:
            return self.original
        if self._guarded:
            announce_write(tensor)
        return self._bind(tensor, owner)

    def __call__(self, tensor: Tensor, /, *args: Any, **kwargs: Any) -> Any:
        return self.__get__(tensor)(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self.original

    def __hash__(self) -> int:
        return hash(self.original)

    def __bool__(self) -> bool:
        # Dynamo resolves `super().mul_` through the dictionaries of the bases. It passes over a false entry, and
        # then finds the inherited method.
        return not isinstance(self.original, MethodDescriptorType)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (Tensor, self.original.__name__)


def _announcing(original: Callable[..., Any], *, is_in_place: bool) -> Callable[..., Any]:
    """Wrap a function that writes the tensors of its first argument if `is_in_place`, and else those of `out=`."""
    guarded = _guarded

    def announcing(*args: Any, **kwargs: Any) -> Any:
        if guarded:
            written = args[0] if is_in_place and args else kwargs.get("input" if is_in_place else "out", ())
            for tensor in written if isinstance(written, (list, tuple)) else (written,):
                announce_write(tensor)
        return original(*args, **kwargs)

    never_compile(announcing)
    return announcing


def _intercept_function(name: str) -> None:
    function = getattr(torch._C._VariableFunctions, name)
    original = implementation_of(function)
    redirect(function, _announcing(original, is_in_place=name.endswith("_")))
    _patches.on_remove(functools.partial(redirect, function, original))


def writing_functions(source: bytes) -> set[str]:
    """Return the functions of `torch` that a source text calls with `out=`, and the in-place ones that it calls."""
    names = {name.decode() for name in _WRITING_CALL.findall(source)}.difference(_METADATA.split())
    return {name for name in names if can_redirect(getattr(torch._C._VariableFunctions, name, None))}


@functools.cache
def _intercept_scripts_functions() -> None:
    """Intercept the writing functions that the user's modules name. Wrapping all would slow every operator."""
    names: set[str] = set()
    for module in sys.modules.copy().values():
        # A lazy module must not load, and the read must not count as one of the script's.
        is_module = issubclass(type(module), ModuleType)
        path = ModuleType.__getattribute__(module, "__dict__").get("__file__") if is_module else None
        if type(path) is str and path.endswith(".py") and origin_of(path) is CodeOrigin.SCRIPT:
            with contextlib.suppress(OSError), _io.FileIO(path) as file:
                names |= writing_functions(file.readall())
    for name in names:
        if not name.startswith("_foreach_"):  # `install` has those
            _intercept_function(name)


def _show_originals(module: Any) -> None:
    """Correct Dynamo's copy of the attributes of `Tensor`."""
    attributes = getattr(module, "all_tensor_attrs", {})
    for name, value in list(attributes.items()):
        if isinstance(value, _WritingMethod):
            attributes[name] = value.original


@functools.cache
def install() -> None:
    """Intercept the in-place methods of all tensors, and the in-place `torch._foreach_*` functions."""
    torch_patches.on_remove(_patches.remove)
    names = {name for name in dir(Tensor) if name.endswith("_") and not name.startswith("_")}
    names |= {f"__{name}__" for name in _OPERATORS.split()}
    for name in names.difference(_METADATA.split()):
        if hasattr(original := getattr(Tensor, name, None), "__get__"):
            _patches.assign(Tensor, name, _WritingMethod(original))
    never_compile(_WritingMethod.__get__)
    for name in dir(torch._C._VariableFunctions):
        if name.startswith("_foreach_") and name.endswith("_"):
            _intercept_function(name)
    torch_patches.on_import({"torch._dynamo.variables.tensor": _show_originals})
    os.register_at_fork(after_in_child=_unguard_in_child)
    atexit.register(_guarded.clear)


def uninstall() -> None:
    """Give PyTorch its own methods and functions back."""
    _guarded.clear()
    _patches.remove()


def _unguard_in_child() -> None:
    never_free(*_guarded.values())
    _guarded.clear()
