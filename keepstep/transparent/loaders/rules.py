"""How snapshots treat worker pools and streams, and what must happen around a restore."""

from __future__ import annotations

import multiprocessing
from typing import Any, Protocol

from keepstep.transparent.loaders import rereading
from keepstep.transparent.loaders.handles import Handle
from keepstep.transparent.loaders.pool import WorkerPool, running
from keepstep.transparent.loaders.rereading import Rereading
from keepstep.transparent.snapshot import SnapshotRule
from keepstep.worker.process.output import print_own


class DataSource(Protocol):
    """A pool of loader workers or a library's stream, which a restore starts again at the recorded position."""

    @property
    def finished(self) -> bool: ...

    def capture(self) -> object: ...

    def omission_reason(self) -> str | None: ...

    def rereading(self) -> Rereading | None: ...

    def restore(self, state: Any) -> None: ...

    def resume(self) -> None: ...

    def catch_up(self) -> str | None: ...


_restored: list[DataSource] = []


class LoaderRule(SnapshotRule):
    """The base of the rules for the parts of loaders and datasets."""

    why_rest_is_left_out = "workers, queues and readers are started again at the recorded position"


class SourceRule(LoaderRule):
    """Always builds a new pool or stream. The replacement's own was started in the sandbox, at another position."""

    def capture(self, obj: DataSource) -> object:
        rereading.note(obj, obj.rereading())
        return obj.capture()

    def omission_reason(self, obj: DataSource) -> str | None:
        return obj.omission_reason()

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return cls()

    def restore(self, obj: DataSource, state: Any) -> None:
        obj.restore(state)
        _restored.append(obj)


class HandleRule(LoaderRule):
    def capture(self, obj: Handle) -> object:
        return obj.pool, obj.number

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return object.__new__(cls)

    def restore(self, obj: Handle, state: Any) -> None:
        obj.pool, obj.number = state


class ContextRule(LoaderRule):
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
    rereading.forget_estimates()
    for pool in list(running):
        pool.suspend()


def after_restore() -> str | None:
    """Restart the restored workers and streams, and return why their batches may differ from the lost rank's.

    Call after the final restore, once the tensors have arrived and before the script continues. Waits until the
    workers have repeated their last batches, because the script may then change memory that it shares with them.
    """
    # Workers first, so that they catch up while the streams are read.
    sources = [source for source in _restored if not source.finished]
    sources.sort(key=lambda source: not isinstance(source, WorkerPool))
    _restored.clear()
    try:
        for source in sources:
            source.resume()
        doubt = "; ".join(filter(None, [source.catch_up() for source in sources]))
    except Exception as error:  # the script gets the error too, if it still uses that loader
        doubt = f"a loader or streaming dataset could not be restarted ({error!r})"
    if doubt:
        print_own(f"keepstep: warning: {doubt}")
    return doubt or None
