"""Today's places of the classes and functions that released checkpoints store by name.

A snapshot names each of Keepstep's objects that the script holds, such as a process group or a loader's stream. So
whoever moves or renames one adds a row here.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Iterable
from typing import Any

_PACKAGE = "keepstep.transparent."

#: Stored name -> today's, both within the package. A row names a module, or one class or function with its module.
_MOVED = {
    "trackers.registry.TrackerState": "external.binding.ResourceState",
    "loaders.arrow": "integrations.pyarrow.readers",
    "loaders.mosaic": "integrations.mosaic.datasets",
    "loaders.streams": "integrations.hf_datasets.streams",
    **{
        f"collectives.{name}": f"collectives.operations.{name}"
        for name in ("buckets", "calls", "log", "results", "scratch", "work")
    },
    **{f"collectives.{name}": f"collectives.connections.{name}" for name in ("direct", "link")},
    **{f"collectives.{name}": f"collectives.async_saves.{name}" for name in ("save_queue", "saves")},
    **{
        f"snapshot.{name}": f"snapshot.large_data.{name}"
        for name in ("bulk", "page_guards", "pools", "writes")
    },
    **{
        f"snapshot.{name}": f"snapshot.type_rules.{name}"
        for name in ("caches", "cuda_rules", "files", "standard_rules")
    },
    **{
        f"snapshot.{name}": f"snapshot.interpreter.{name}"
        for name in ("compiler", "process", "settings", "stack", "threads")
    },
    **{
        name: f"process.{name}"
        for name in (
            "clocks",
            "collector",
            "compiler_loading",
            "cpython",
            "executor_tasks",
            "foreign_calls",
            "launch",
            "script_environment",
        )
    },
    **{
        f"tensors.{name}": f"tensors.storages.{name}"
        for name in ("embedding_tables", "layout", "memory", "pages", "slots", "trees")
    },
    **{
        f"tensors.{name}": f"tensors.optim.{name}"
        for name in ("optimizers", "scratch_buffers", "traits", "zero")
    },
    **{
        f"tensors.{name}": f"tensors.serving.{name}"
        for name in ("gradients", "interception", "retention", "served_state", "source")
    },
    **{f"tensors.{name}": f"tensors.restoring.{name}" for name in ("download", "rebuild", "restore")},
}


def current_name(stored: str) -> str:
    """Return today's dotted name of a module, or of something in it."""
    if not stored.startswith(_PACKAGE):
        return stored
    parts = stored.removeprefix(_PACKAGE).split(".")
    for count in range(len(parts), 0, -1):
        if (moved := _MOVED.get(".".join(parts[:count]))) is not None:
            return ".".join((_PACKAGE + moved, *parts[count:]))
    return stored


def current_location(module: str, qualname: str | None) -> tuple[str, str | None]:
    """Return today's module and qualified name."""
    if not qualname:
        return current_name(module), qualname
    outermost, dot, rest = qualname.partition(".")
    module, _, outermost = current_name(f"{module}.{outermost}").rpartition(".")
    return module, outermost + dot + rest


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        module, qualname = current_location(module, name)
        return super().find_class(module, qualname or name)


def unpickle(data: bytes | memoryview, buffers: Iterable[bytes] = ()) -> Any:
    """Load a pickle from an authenticated snapshot, which an earlier release may have written."""
    return _Unpickler(io.BytesIO(data), buffers=buffers).load()
