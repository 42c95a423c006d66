"""Replaces functions in a way that can be undone, also in modules that are imported later."""

from __future__ import annotations

import _io
import functools
import importlib.util
import inspect
import mmap
import pkgutil
import sys
from collections.abc import Callable, Mapping
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

#: Called with the original function, followed by the caller's arguments.
Handler = Callable[..., Any]

# Never freed: torch.compile recognizes built-in functions by ids that it has noted at some time.
_stand_ins: list[StandIn] = []


class StandIn:
    """Stands for a built-in function or class. Unlike a Python function, it does not bind as a method."""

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

    # For tests such as `os.stat in os.supports_dir_fd`.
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
    """

    def __init__(self, removed_in_child: Callable[[], None] | None = None) -> None:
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
        """Replace a function or class of a module."""
        wrapper = StandIn(getattr(module, name), handler, self, f"{module.__name__}:{name}")
        self._wrappers.append(wrapper)
        _stand_ins.append(wrapper)
        setattr(module, name, wrapper)

    def spread(self) -> None:
        """Also replace the functions under their other names: a restore looks up `os.remove` in `posix`."""
        functions = (wrapper for wrapper in self._wrappers if wrapper._original is not _io.FileIO)
        _rebind({id(wrapper._original): wrapper for wrapper in functions})  # the import system needs FileIO

    def method(self, cls: type, name: str, handler: Handler) -> None:
        """Replace a method. Raises TypeError if the class is immutable."""
        original = getattr(cls, name)

        def patched(*args: Any, **kwargs: Any) -> Any:
            return handler(original, *args, **kwargs) if self.active else original(*args, **kwargs)

        own = vars(cls).get(name)
        static = isinstance(inspect.getattr_static(cls, name), staticmethod)
        replacement = staticmethod(patched) if static else patched
        setattr(cls, name, replacement)

        def undo() -> None:
            if vars(cls).get(name) is not replacement:  # a later patch, perhaps the script's, must stay
                return
            if own is None:
                delattr(cls, name)
            else:
                setattr(cls, name, own)

        self._undo.append(undo)

    def on_import(self, callbacks: Mapping[str, Callable[[ModuleType], None]]) -> None:
        """Call each callback with its module, now or as soon as the script has imported it."""
        finder = _ImportWatcher(self, dict(callbacks))
        sys.meta_path.insert(0, finder)
        self._undo.append(lambda: sys.meta_path.remove(finder) if finder in sys.meta_path else None)
        for name in callbacks:
            if (module := sys.modules.get(name)) is not None:
                finder.imported(name, module)

    def remove(self) -> None:
        """Put the originals back."""
        self._removed_in_child = None
        self._removed[0] = 1
        if self._wrappers:
            _rebind({id(wrapper): _in_force(wrapper) for wrapper in self._wrappers})
        while self._undo:
            self._undo.pop()()


def _in_force(function: object) -> object:
    """Skip the replacements that have been removed, in whichever order that was."""
    while type(function) is StandIn and function._patches._removed[0]:
        function = function._original
    return function


def _rebind(replacements: Mapping[int, object]) -> None:
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType):
            namespace = ModuleType.__getattribute__(module, "__dict__")  # does not load a lazy module
            if not replacements.keys().isdisjoint(map(id, list(namespace.values()))):
                namespace.update(
                    {
                        key: replacements[id(old)]
                        for key, old in list(namespace.items())
                        if id(old) in replacements
                    }
                )


class _ImportWatcher:
    """A finder that lets the others find a module, and runs a callback after its code."""

    def __init__(self, patches: Patches, callbacks: dict[str, Callable[[ModuleType], None]]) -> None:
        self._patches, self._callbacks = patches, callbacks
        self._finding: set[str] = set()

    def imported(self, name: str, module: ModuleType) -> None:
        if self._patches.active and (callback := self._callbacks.pop(name, None)) is not None:
            callback(module)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in self._callbacks or name in self._finding:
            return None
        self._finding.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._finding.discard(name)
        if spec is not None and spec.loader is not None:
            spec.loader = _NotifyingLoader(spec.loader, functools.partial(self.imported, name))  # type: ignore[assignment]
        return spec


class _NotifyingLoader:
    def __init__(self, loader: Any, notify: Callable[[ModuleType], None]) -> None:
        self._loader, self._notify = loader, notify

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        if module.__spec__ is not None:
            module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._notify(module)
