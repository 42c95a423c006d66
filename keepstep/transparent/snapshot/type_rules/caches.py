"""The rule for `functools.lru_cache`. A cached call may draw random numbers, or return an object that is then changed."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from inspect import CO_VARARGS, CO_VARKEYWORDS
from types import FunctionType
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.modules import find, is_user_namespace, namespace_of
from keepstep.transparent.snapshot.rules import SnapshotRule


def _arguments(key: Any, mark: object, typed: bool) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Split a key: the arguments, then `mark` and the keywords if there are any, then the values' types if `typed`."""
    if type(key) is not tuple:
        return (key,), {}
    at = next((i for i, item in enumerate(key) if item is mark), None)
    if at is None:
        return key[: len(key) // 2] if typed else key, {}
    end = at + 1 + 2 * ((len(key) - 2 * at - 1) // 3) if typed else len(key)
    return key[:at], dict(zip(key[at + 1 : end : 2], key[at + 2 : end : 2], strict=True))


class CachedFunctions(SnapshotRule):
    """The state is (function, maxsize, typed, keyword mark, contents). The counts of hits and misses are left out."""

    def applies(self, obj: Any) -> bool:
        attributes = namespace_of(obj)
        module, name = attributes.get("__module__"), attributes.get("__qualname__", "")
        return find(module, name) is not obj or is_user_namespace(namespace_of(find(module, "")))

    def capture(self, obj: Any) -> object:
        function, mark, cache, entries = cpython.read_cache(obj)
        options = obj.cache_parameters()
        return (
            function,
            options["maxsize"],
            options["typed"],
            mark,
            cache if options["maxsize"] is None else entries,
        )

    def create(self, cls: type, state: Any, existing: Any) -> object:
        if existing is not None and existing.__wrapped__ is state[0]:
            return existing
        return functools.lru_cache(*state[1:3])(state[0])

    def restore(self, obj: Any, state: Any) -> None:
        _, maxsize, typed, mark, contents = state
        if contents is cpython.read_cache(obj)[2]:
            return
        entries = contents.items() if maxsize is None else zip(contents[::2], contents[1::2], strict=True)
        _set_entries(obj, entries, mark=mark, typed=typed)


def _set_entries(obj: Any, entries: Iterable[tuple[Any, object]], *, mark: object, typed: bool) -> None:
    function = cpython.read_cache(obj)[0]
    results: list[object] = []

    def answer(*args: object, **kwargs: object) -> object:
        return results.pop()

    # A call is the only way to add an entry, so a stand-in gives the recorded results.
    obj.cache_clear()
    cpython.replace_field(obj, function, answer)
    try:
        for key, result in entries:
            results[:] = [result]
            args, kwargs = _arguments(key, mark, typed)
            obj(*args, **kwargs)
    finally:
        cpython.replace_field(obj, answer, function)


def caches_one_result(obj: object) -> bool:
    """Return whether `obj` caches a function without parameters, which is how libraries build a singleton on demand."""
    if type(obj) is not functools._lru_cache_wrapper:
        return False
    function = cpython.read_cache(obj)[0]
    if type(function) is not FunctionType:
        return False
    code = function.__code__
    return not (code.co_argcount or code.co_kwonlyargcount or code.co_flags & (CO_VARARGS | CO_VARKEYWORDS))


def only_result(cached: Any) -> object:
    """Return the result that such a function has cached, or EMPTY."""
    _, _, cache, entries = cpython.read_cache(cached)
    return entries[1] if entries else cache.get((), cpython.EMPTY)


def set_only_result(cached: Any, result: object) -> None:
    """The inverse of `only_result`."""
    _set_entries(cached, [] if result is cpython.EMPTY else [((), result)], mark=None, typed=False)
