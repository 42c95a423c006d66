"""Reads and writes the library globals that a snapshot has adopted as roots."""

from __future__ import annotations

from types import FunctionType
from typing import Any

from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.snapshot.kinds.base import Scope
from keepstep.transparent.snapshot.modules import find, load, namespace_of
from keepstep.transparent.snapshot.type_rules.caches import caches_one_result, only_result, set_only_result

_CACHE = "cached result"


def read_adopted(module: str, name: str) -> object:
    """Return an adopted global. A library's function would only be named, so its state is added."""
    value = find(module, name)
    if caches_one_result(value):
        return Scope(_CACHE, {"itself": value, "result": only_result(value)})
    if type(value) is not FunctionType:
        return value
    parts = ("__closure__", "__defaults__", "__kwdefaults__", "__dict__")
    return Scope("function", {"itself": value} | {part: getattr(value, part) for part in parts})


def write_adopted(module: str, name: str, captured: Any) -> None:
    """The inverse of `read_adopted`."""
    value = captured
    if type(captured) is Scope:
        value = captured.values["itself"]
        if captured.name == _CACHE:
            set_only_result(value, captured.values["result"])
    path, _, attribute = name.rpartition(".")
    owner = load(module, path)
    if find(module, name) is value:
        return
    if not isinstance(owner, type):
        if value is EMPTY:
            del namespace_of(owner)[attribute]
        else:
            namespace_of(owner)[attribute] = value
    elif value is EMPTY:
        type.__delattr__(owner, attribute)
    else:
        type.__setattr__(owner, attribute, value)
