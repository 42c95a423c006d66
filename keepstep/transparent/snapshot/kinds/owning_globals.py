"""Finds the library global that holds an object. Such an object may be compared by identity, so a copy won't do."""

from __future__ import annotations

import functools
import sys
from typing import Any

from keepstep.transparent.snapshot.modules import class_location, find, is_user_namespace, namespace_of

Home = tuple[str, str]


def _instances(cls: type, module: str) -> dict[int, Home]:
    namespace = namespace_of(sys.modules.get(module))
    if type(namespace) is not dict or is_user_namespace(namespace):
        return {}
    return {id(value): (module, name) for name, value in list(namespace.items()) if type(value) is cls}


@functools.cache
def _beside_class(cls: type) -> dict[int, Home]:
    return _instances(cls, class_location(cls)[0])


@functools.lru_cache(maxsize=1)
def _sentinels(module_count: int) -> dict[int, Home]:
    found: dict[int, Home] = {}
    for module in sorted(sys.modules, reverse=True):
        found.update(_instances(object, module))
    return found


def home_of(obj: Any) -> Home | None:
    """Return (module, name) for a singleton in the module of its class, or for a sentinel in any library."""
    cls = type(obj)
    home = (_sentinels(len(sys.modules)) if cls is object else _beside_class(cls)).get(id(obj))  # type: ignore[arg-type]
    return home if home is not None and find(*home) is obj else None
