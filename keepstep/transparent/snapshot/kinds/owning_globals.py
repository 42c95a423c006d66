"""Finds the library global that holds an object. Such an object may be compared by identity, so a copy won't do."""

from __future__ import annotations

import functools
import sys
from typing import Any

from keepstep.transparent.snapshot.modules import class_location, find, is_user_namespace, namespace_of

OwningGlobal = tuple[str, str]


def _instances(cls: type, module: str) -> dict[int, OwningGlobal]:
    namespace = namespace_of(sys.modules.get(module))
    if type(namespace) is not dict or is_user_namespace(namespace):
        return {}
    return {id(value): (module, name) for name, value in list(namespace.items()) if type(value) is cls}


@functools.cache
def _beside_class(cls: type) -> dict[int, OwningGlobal]:
    return _instances(cls, class_location(cls)[0])


@functools.lru_cache(maxsize=1)
def _sentinels(module_count: int) -> dict[int, OwningGlobal]:
    found: dict[int, OwningGlobal] = {}
    for module in sorted(sys.modules, reverse=True):
        found.update(_instances(object, module))
    return found


def owning_global_of(obj: Any) -> OwningGlobal | None:
    """Return (module, name) for a singleton in the module of its class, or for a sentinel in any library."""
    cls = type(obj)
    owning_global = (_sentinels(len(sys.modules)) if cls is object else _beside_class(cls)).get(id(obj))  # type: ignore[arg-type]
    return owning_global if owning_global is not None and find(*owning_global) is obj else None
