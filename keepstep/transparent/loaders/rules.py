"""How snapshots treat worker pools and streams, and what must happen around a restore."""

from __future__ import annotations

import multiprocessing
import sys
from typing import Any

from keepstep.transparent.loaders.handles import Handle
from keepstep.transparent.loaders.pool import WorkerPool, running
from keepstep.transparent.loaders.streams import Stream
from keepstep.transparent.snapshot import SnapshotRule

_restored: list[WorkerPool | Stream] = []


class SourceRule(SnapshotRule):
    """Always builds a new pool or stream. The replacement's own was started in the sandbox, at another position."""

    def capture(self, obj: WorkerPool | Stream) -> object:
        return obj.capture()

    def omission(self, obj: WorkerPool | Stream) -> str:
        return obj.omission()

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return cls()

    def restore(self, obj: WorkerPool | Stream, state: Any) -> None:
        obj.restore(state)
        _restored.append(obj)


class HandleRule(SnapshotRule):
    def capture(self, obj: Handle) -> object:
        return obj.pool, obj.number

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return object.__new__(cls)

    def restore(self, obj: Handle, state: Any) -> None:
        obj.pool, obj.number = state


class ContextRule(SnapshotRule):
    """A loader's `multiprocessing_context`, which is one of a few singletons."""

    constant = True

    def applies(self, obj: Any) -> bool:
        return hasattr(type(obj), "_name") and obj is multiprocessing.get_context(obj._name)

    def capture(self, obj: Any) -> object:
        return obj._name

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return multiprocessing.get_context(state)


def before_restore() -> None:
    """Stop the loader workers of this process. Call before each restore."""
    _restored.clear()
    for pool in list(running):
        pool.suspend()


def after_restore() -> str:
    """Restart the restored workers and streams, and return why their batches may differ from the lost rank's, or "".

    Call after the final restore, once the tensors have arrived and before the script continues. Waits until the
    workers have repeated their last batches, because the script may then change memory that it shares with them.
    """
    # Workers first, so that they catch up while the streams are read.
    sources = sorted((one for one in _restored if not one.finished), key=lambda one: isinstance(one, Stream))
    _restored.clear()
    try:
        for source in sources:
            source.resume()
        doubt = "; ".join(filter(None, [source.catch_up() for source in sources]))
    except Exception as error:  # the script gets the error too, if it still uses that loader
        doubt = f"a DataLoader or streaming dataset could not be restarted ({error!r})"
    if doubt:
        print(f"keepstep: warning: {doubt}", file=sys.stderr, flush=True)
    return doubt
