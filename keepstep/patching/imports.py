"""The import hook: runs callbacks once a module's code has run, without importing the module."""

from __future__ import annotations

import contextlib
import importlib.util
import sys
import threading
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NamedTuple

ImportCallback = Callable[[ModuleType], object]
ImportContext = Callable[[], contextlib.AbstractContextManager[object]]


class _Watch(NamedTuple):
    callback: ImportCallback
    context: ImportContext


# By module name. An entry stays until the module's code has ended, since libraries also look for modules without
# importing them.
_watches: dict[str, list[_Watch]] = {}
# The watched modules whose code is running. They are in `sys.modules`, but not yet complete.
_executing: set[str] = set()


def when_imported(
    name: str, callback: ImportCallback, *, context: ImportContext = contextlib.nullcontext
) -> None:
    """Call `callback` with the module `name`, now or as soon as it has been imported.

    The callbacks of a module run on the importing thread, in the order of these calls. Their exceptions reach the
    `import` statement.

    Args:
        context: Encloses the module's code and its callbacks, unless the module is already imported.
    """
    if name not in _executing and (module := sys.modules.get(name)) is not None:
        callback(module)
        return
    _watches.setdefault(name, []).append(_Watch(callback, context))
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)


def cancel(name: str, callback: ImportCallback) -> None:
    """Undo a call of `when_imported`, unless the callback has run."""
    if others := [watch for watch in _watches.get(name, ()) if watch.callback is not callback]:
        _watches[name] = others
    else:
        _watches.pop(name, None)
    if not _watches and _FINDER in sys.meta_path:
        sys.meta_path.remove(_FINDER)


class _WatchingFinder:
    """Lets the other finders find a watched module, and wraps its loader."""

    def __init__(self) -> None:
        self._searches: set[tuple[int, str]] = set()

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        search = (threading.get_ident(), name)
        if name not in _watches or search in self._searches:
            return None
        self._searches.add(search)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searches.discard(search)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            spec.loader = _NotifyingLoader(spec.loader, name)  # type: ignore[assignment]
        return spec


class _NotifyingLoader:
    def __init__(self, loader: Any, name: str) -> None:
        self._loader = loader
        self._name = name

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        if module.__spec__ is not None:
            module.__loader__ = module.__spec__.loader = self._loader
        with contextlib.ExitStack() as contexts:
            for watch in _watches.get(self._name, ()):
                contexts.enter_context(watch.context())
            _executing.add(self._name)
            try:
                self._loader.exec_module(module)
            finally:
                _executing.discard(self._name)
            # A package that loads its contents lazily puts another object in its place.
            imported = sys.modules.get(self._name, module)
            for watch in _watches.pop(self._name, ()):
                watch.callback(imported)


_FINDER = _WatchingFinder()
