"""How snapshots treat worker pools and streams, and what must happen around a restore."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from keepstep.transparent.loaders import read_ahead, rereading, scope
from keepstep.transparent.loaders.handles import Handle
from keepstep.transparent.loaders.pool import WorkerPool, running
from keepstep.transparent.loaders.read_ahead import ReadsAhead
from keepstep.transparent.loaders.rereading import Rereading
from keepstep.transparent.snapshot import SnapshotRule
from keepstep.worker.process.output import print_own


class DataSource(Protocol):
    """A pool of loader workers or a library's stream, which a restore starts again at the recorded position.

    Attributes:
        other_checksum: After `catch_up`, the checksum of the batches that it has reread, if they differ from the lost rank's.
    """

    other_checksum: int | None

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
    read_ahead.restored_readers.clear()
    rereading.forget_estimates()
    for pool in list(running):
        pool.suspend()


@scope.without_exit_waits()
def after_restore(on_other_batch: Callable[[int], None] = lambda checksum: None) -> str | None:
    """Restart the restored workers and streams, and return why their batches may differ from the lost rank's.

    Call after the final restore, once the tensors have arrived and before the script continues. Waits until the
    workers have repeated their last batches, because the script may then change memory that it shares with them.

    Args:
        on_other_batch: Gets each source's `other_checksum`.
    """
    sources = _take_restored()
    try:
        doubt = _start(sources)
    except Exception as error:  # the script gets the error too, if it still uses that loader
        doubt = f"a loader or streaming dataset could not be restarted ({error!r})"
    for source in sources:
        if source.other_checksum is not None:
            on_other_batch(source.other_checksum)
    read_ahead.discard_held()
    read_ahead.restored_readers.clear()
    if doubt:
        print_own(f"keepstep: warning: {doubt}")
    return doubt


@scope.without_exit_waits()
def read_ahead_of_switch(is_needed: Callable[[], bool]) -> str | None:
    """Move copies of the restored sources to their position, and hold them for the next restore.

    Call in a migration's target, after a restore that is not final.

    Args:
        is_needed: Returns whether the job waits for this process. A long reading then ends early.

    Returns:
        Why nothing is held, or None.
    """
    restored = _take_restored()
    copies = [source.copy_to_read_ahead() for source in restored if isinstance(source, ReadsAhead)]
    try:
        with rereading.interrupted_if(is_needed):
            doubt = _start(copies)
        read_ahead.discard_held()
        for source in copies:
            source.hold()
        for source in (*copies, *read_ahead.restored_readers):
            read_ahead.hold(source)
    except Exception as error:
        doubt = f"a loader or streaming dataset could not be restarted ({error!r})"
    if doubt:
        read_ahead.discard_held()
        for source in copies:
            source.start_over()
    return doubt


def _take_restored() -> list[DataSource]:
    # Workers first, so that they catch up while the streams are read.
    sources = [source for source in _restored if not source.finished]
    sources.sort(key=lambda source: not isinstance(source, WorkerPool))
    _restored.clear()
    return sources


def _start(sources: Sequence[DataSource]) -> str | None:
    """Bring the sources to their position, and return why they may differ from the rank's, or None."""
    continued = []
    for source in sources:
        if isinstance(source, ReadsAhead) and read_ahead.continue_held(source):
            continued.append(source)
        else:
            source.resume()
    doubts = []
    for source in sources:
        doubt = source.catch_up()
        # A head start must never cost exactness.
        if doubt and source in continued and isinstance(source, ReadsAhead):
            source.start_over()
            source.resume()
            doubt = source.catch_up()
        doubts.append(doubt)
    return "; ".join(filter(None, doubts)) or None
