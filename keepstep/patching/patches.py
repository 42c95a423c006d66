"""Replaces functions in a way that can be undone, also in modules that are imported later."""

from __future__ import annotations

import _io
import ctypes
import functools
import gc
import inspect
import mmap
import pkgutil
import sys
from collections.abc import Callable, Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any

from keepstep.patching.builtin_functions import can_redirect, implementation_of, is_redirected, redirect
from keepstep.patching.imports import ImportCallback, cancel, when_imported

#: Called with the original function, followed by the caller's arguments.
Handler = Callable[..., Any]

# Never freed: torch.compile recognizes built-in functions by ids that it has noted at some time.
_stand_ins: list[StandIn] = []
_ABSENT = object()


class StandIn:
    """Stands for a function or class, and equals it. Unlike a Python function, it does not bind as a method."""

    def __init__(self, original: Any, handler: Handler, patches: Patches, public_name: str) -> None:
        functools.update_wrapper(self, original, updated=())
        self._original, self._public_name = original, public_name
        self._handler, self._patches = handler, patches

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if not self._patches.active:
            return self._original(*args, **kwargs)
        return self._handler(self._original, *args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)

    def __repr__(self) -> str:
        return repr(self._original)

    def __eq__(self, other: object) -> bool:
        return other is self or bool(self._original == other)

    def __hash__(self) -> int:
        return hash(self._original)

    def __reduce__(self) -> Any:
        # By name where possible: `datasets` finds its cache by the pickle of a function and its globals.
        name = self._original.__name__
        if getattr(sys.modules.get(self.__module__), name, None) is self:
            return name
        return pkgutil.resolve_name, (self._public_name,)

    def __instancecheck__(self, instance: object) -> bool:
        return isinstance(instance, self._original)

    def __subclasscheck__(self, cls: type) -> bool:
        return issubclass(cls, self._original)

    def __mro_entries__(self, bases: object) -> tuple[type, ...]:
        return (self._original,)

    def __or__(self, other: Any) -> Any:
        return self._original | other

    def __ror__(self, other: Any) -> Any:
        return other | self._original


class Patches:
    """A set of replacements. References to them that outlive `remove` call the originals.

    Args:
        removed_in_child: Makes `remove` apply to forked children too. Each calls it once it has noticed.
        on_error: If given, it gets the exceptions of handlers, and the caller gets the original's result instead.
    """

    def __init__(
        self,
        removed_in_child: Callable[[], None] | None = None,
        *,
        on_error: Callable[[Exception], None] | None = None,
    ) -> None:
        self._on_error = on_error
        self._removed_in_child = removed_in_child
        self._removed = bytearray(1) if removed_in_child is None else mmap.mmap(-1, 1)
        self._wrappers: list[StandIn] = []
        self._undo: list[Callable[[], object]] = []

    @property
    def active(self) -> bool:
        """Whether the replacements are in force."""
        if not self._removed[0]:
            return True
        callback, self._removed_in_child = self._removed_in_child, None
        if callback is not None:
            callback()
        return False

    def function(self, module: ModuleType, name: str, handler: Handler) -> None:
        """Replace a function or class of a module. A built-in function is redirected, and stays the same object."""
        function = getattr(module, name)
        if not can_redirect(function):
            self.stand_in(module, name, handler)
            return
        original = implementation_of(function)
        redirect(function, StandIn(original, self._guarded(handler), self, f"{module.__name__}:{name}"))
        self._undo.append(functools.partial(_drop_removed_stand_ins, function))

    def stand_in(self, module: ModuleType, name: str, handler: Handler) -> None:
        """Replace only this attribute. The handler then runs before that of any redirection, even a later one."""
        wrapper = StandIn(getattr(module, name), self._guarded(handler), self, f"{module.__name__}:{name}")
        self._wrappers.append(wrapper)
        _stand_ins.append(wrapper)
        setattr(module, name, wrapper)

    def spread(self) -> None:
        """Also replace the functions that could not be redirected in the modules that have imported them."""
        # The import system needs FileIO.
        if functions := [wrapper for wrapper in self._wrappers if wrapper._original is not _io.FileIO]:
            _rebind({id(wrapper._original): wrapper for wrapper in functions})

    def method(self, cls: type, name: str, handler: Handler) -> None:
        """Replace a method. Raises TypeError if the class is immutable."""
        original = getattr(cls, name)
        handler = self._guarded(handler)

        def patched(*args: Any, **kwargs: Any) -> Any:
            return handler(original, *args, **kwargs) if self.active else original(*args, **kwargs)

        is_static = isinstance(inspect.getattr_static(cls, name), staticmethod)
        self.assign(cls, name, staticmethod(patched) if is_static else patched)

    def builtin_method(self, cls: type, name: str, replacement: Callable[..., Any]) -> None:
        """Replace an ordinary method that an immutable class defines. It has no frame or guard around it."""
        (attributes,) = gc.get_referents(vars(cls))

        def put(value: object) -> None:
            attributes[name] = value
            ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyType_Modified", ctypes.pythonapi))(cls)

        self._undo.append(functools.partial(put, attributes[name]))
        _name_after_original(cls, name, replacement)
        put(replacement)

    def assign(self, owner: object, name: str, replacement: object) -> None:
        """Set an attribute of a module or class. Unlike a handler, the replacement has no frame or guard around it."""
        own = vars(owner).get(name, _ABSENT)
        _name_after_original(owner, name, replacement)
        setattr(owner, name, replacement)

        def undo() -> None:
            if vars(owner).get(name) is not replacement:  # a later patch, perhaps the script's, must stay
                return
            if own is _ABSENT:
                delattr(owner, name)
            else:
                setattr(owner, name, own)

        self._undo.append(undo)

    def assign_everywhere(self, original: Callable[..., Any], replacement: Callable[..., Any]) -> None:
        """Assign `replacement` wherever a loaded module has `original` under its own name.

        Patching only the defining module would miss those that ran `from module import name` earlier, as
        `torch.distributed.device_mesh` does for `init_process_group`.
        """
        for namespace in _module_namespaces():
            if namespace.get(original.__name__) is original:
                namespace[original.__name__] = replacement
        self._undo.append(functools.partial(_rebind, {id(replacement): original}))

    def on_import(self, callbacks: Mapping[str, ImportCallback]) -> None:
        """Call each callback with its module, now or as soon as the script has imported it."""

        def call_if_active(callback: ImportCallback, module: ModuleType) -> None:
            if self.active:
                callback(module)

        for name, callback in callbacks.items():
            watch = functools.partial(call_if_active, callback)
            self._undo.append(functools.partial(cancel, name, watch))
            when_imported(name, watch)

    def on_remove(self, undo: Callable[[], object]) -> None:
        """Have `remove` undo a change that is no patch, such as a registration."""
        self._undo.append(undo)

    def report(self, error: Exception) -> None:
        """Treat an exception outside the handlers like one of theirs. Without `on_error`, it is raised."""
        if self._on_error is None:
            raise error
        self._on_error(error)

    def _guarded(self, handler: Handler) -> Handler:
        if self._on_error is None:
            return handler
        return functools.partial(_fall_back_on_error, self._on_error, handler)

    def remove(self) -> None:
        """Put the originals back."""
        self._removed_in_child = None
        self._removed[0] = 1
        if self._wrappers:
            _rebind({id(wrapper): _in_force(wrapper) for wrapper in self._wrappers})
        while self._undo:
            self._undo.pop()()


def _name_after_original(owner: object, name: str, replacement: Any) -> None:
    """Give a local function the name and signature of what it replaces, which `pickle` and `inspect` go by."""
    function = replacement.__func__ if type(replacement) in (staticmethod, classmethod) else replacement
    if type(function) is not FunctionType or "<locals>" not in function.__qualname__:
        return
    if "__wrapped__" in vars(function) or not callable(original := getattr(owner, name, None)):
        return
    if type(replacement) is classmethod:
        original = getattr(original, "__func__", original)
    functools.update_wrapper(function, original, updated=())
    if isinstance(owner, type):  # the original may be inherited
        function.__module__ = owner.__module__
        function.__qualname__ = f"{owner.__qualname__}.{name}"


def _drop_removed_stand_ins(function: object) -> None:
    if is_redirected(function):
        redirect(function, _in_force(implementation_of(function)))


def _in_force(function: object) -> Any:
    """Skip the replacements that have been removed, in whichever order that was."""
    while type(function) is StandIn and function._patches._removed[0]:
        function = function._original
    return function


def _module_namespaces() -> Iterator[dict[str, Any]]:
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType):
            yield ModuleType.__getattribute__(module, "__dict__")  # does not load a lazy module


def _rebind(replacements: Mapping[int, object]) -> None:
    for namespace in _module_namespaces():
        if not replacements.keys().isdisjoint(map(id, list(namespace.values()))):
            namespace.update(
                {
                    key: replacements[id(old)]
                    for key, old in list(namespace.items())
                    if id(old) in replacements
                }
            )


def _fall_back_on_error(
    on_error: Callable[[Exception], None], handler: Handler, original: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Call `handler`. If it fails by itself, give the caller what the original gives, and never run that twice."""
    results: list[Any] = []
    errors: list[Exception] = []

    def observed(*args: Any, **kwargs: Any) -> Any:
        try:
            results[:] = [original(*args, **kwargs)]
        except Exception as error:
            errors.append(error)
            raise
        return results[0]

    try:
        return handler(observed, *args, **kwargs)
    except Exception as error:
        if any(error is own for own in errors):
            raise
        if errors and not results:
            on_error(error)
            raise errors[-1] from None
        # If the original raises too, the caller was at fault and the handler is not reported.
        result = results[0] if results else original(*args, **kwargs)
        on_error(error)
        return result
    finally:
        errors.clear()  # their tracebacks lead back to this frame
