"""Makes the native readers within a stream of `datasets` restartable, so that the stages above them can be copied.

Those stages, such as a shuffle buffer, are ordinary generators, and need nothing.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent.loaders import scope
from keepstep.transparent.loaders.restartable import RestartableIterator
from keepstep.transparent.snapshot import SnapshotRule, register_rule

_TABLES_FUNCTION = "generate_tables_fn"
_READING_FUNCTIONS = (_TABLES_FUNCTION, "generate_examples_fn")

_originals: dict[str, Callable[..., Any]] = {}


def install(module: ModuleType, patches: Patches) -> None:
    """Patch the stages of `module` that read shards, and the Arrow reader with which it cuts tables into batches."""
    patches.method(module.ExamplesIterable, "__iter__", _iterate)
    for name in ("__iter__", "_iter_arrow"):
        patches.method(module.ArrowExamplesIterable, name, _iterate)
    original = _originals["to_reader"] = module.pa.Table.to_reader
    namespace = vars(module)

    def to_reader(table: Any, max_chunksize: int | None = None) -> Any:
        # The library only iterates over the result. Other callers need a real reader.
        if sys._getframe(1).f_globals is namespace and _applies():
            arguments = {"table": table, "max_chunksize": max_chunksize}
            return RestartableIterator(_batches_of, arguments, is_native=True)
        return original(table, max_chunksize)

    patches.builtin_method(module.pa.Table, "to_reader", to_reader)


def _applies() -> bool:
    return scope.is_recording and (scope.in_worker or scope.in_rank())


def _batches_of(table: Any, max_chunksize: int | None) -> Any:
    return _originals["to_reader"](table, max_chunksize)


def _iterate(original: Any, stage: Any, /, *args: Any, **kwargs: Any) -> Any:
    return original(ShardStage(stage) if _applies() else stage, *args, **kwargs)


def _read_shard(function: Callable[..., Any], is_native: bool, /, **arguments: Any) -> RestartableIterator:
    return RestartableIterator(function, arguments, is_native=is_native)


class ShardStage:
    """A stage as its own generator sees it. The stage itself must stay as it is, because the library hashes it."""

    def __init__(self, stage: Any) -> None:
        vars(self)["stage"] = stage

    def __getattr__(self, name: str) -> Any:
        value = getattr(object.__getattribute__(self, "stage"), name)
        if name in _READING_FUNCTIONS:
            return functools.partial(_read_shard, value, name == _TABLES_FUNCTION)
        return value

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.stage, name, value)


class _ShardStageRule(SnapshotRule):
    def capture(self, obj: ShardStage) -> object:
        return obj.stage

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return ShardStage(state)


register_rule(ShardStage, _ShardStageRule())
