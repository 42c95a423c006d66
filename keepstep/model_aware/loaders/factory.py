"""Choose the cursor for the data that a script passes to `run.steps`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch.utils.data import DataLoader

from keepstep.errors import UsageError
from keepstep.model_aware.loaders.base import DataCursor
from keepstep.model_aware.loaders.components import (
    components,
    epoch_setter,
    is_map_loader,
    is_prepared,
    is_torch_loader,
)
from keepstep.model_aware.loaders.generators import PipelineGenerators
from keepstep.model_aware.loaders.map_style import Cursor
from keepstep.model_aware.loaders.prepared import DispatchCursor, ShardCursor
from keepstep.model_aware.loaders.stream import StreamCursor

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession


def cursor_for(session: ModelAwareSession, loader: Any, epochs: int | None) -> DataCursor:
    """Return a cursor that reports to `session`. Raises UsageError for data that cannot be resumed."""
    built_as_rank = dist.get_rank()

    def on_inexact(reason: str) -> None:
        is_taking_over = session.segment.step == 0
        if is_taking_over and session.rank != built_as_rank:
            # The pipeline may still read the old rank's shard. A worker built as this rank will not.
            session.terminate(
                f"this spare was built as rank {built_as_rank} and cannot become rank {session.rank}: "
                f"{reason}"
            )
        session.log(f"This recovery is not bit-exact: {reason}.")
        session.protected.inexact.mark(reason, once=True)

    return make_cursor(
        loader,
        epochs,
        log=session.log,
        on_inexact=on_inexact,
        on_other_batch=lambda checksum: session.inexact.other_batches.append(checksum),
        is_warming_up=lambda: session.warming_up,
        registered=[*session.protected.others.items(), *session.protected.per_rank.items()],
    )


def make_cursor(
    loader: Any,
    epochs: int | None,
    *,
    log: Callable[[str], None],
    on_inexact: Callable[[str], None],
    on_other_batch: Callable[[int], None] = lambda checksum: None,
    is_warming_up: Callable[[], bool] = lambda: False,
    registered: Iterable[tuple[str, Any]] = (),
) -> DataCursor:
    """Return the cursor for `loader`.

    Args:
        log: Receives warnings.
        on_inexact: Receives the reason when a restored position could not be verified.
        on_other_batch: Then also receives the checksum of a stream's batches, if they are known to differ.
        is_warming_up: Whether this process is a spare that runs steps without peers.
        registered: The names and objects given to `run.protect`.

    Raises:
        UsageError: If the data cannot be resumed.
    """
    _check_iterable(loader)
    # A subclass that overrides __iter__ is treated like any other iterable.
    iterates_as = type(loader).__iter__.__qualname__ if is_prepared(loader) else ""
    is_shard = iterates_as == "DataLoaderShard.__iter__"
    is_dispatcher = iterates_as == "DataLoaderDispatcher.__iter__"
    base = loader.base_dataloader if is_shard or is_dispatcher else loader
    set_epoch = epoch_setter(loader)
    inner: Cursor | StreamCursor
    if is_map_loader(base) and type(base).__iter__ is DataLoader.__iter__:
        inner = Cursor(base, epochs, on_worker_death=log, set_epoch=set_epoch)
        if base.num_workers == 0:
            # A retry rewinds registered state, so a pipeline that changes it has to load its batches again.
            inner.replayable = PipelineGenerators(base).reached.isdisjoint(id(one) for _, one in registered)
    else:
        inner = StreamCursor(
            base, epochs, log=log, on_inexact=on_inexact, on_other_batch=on_other_batch, set_epoch=set_epoch
        )
        _check_not_registered([loader, *inner.source.stateful], registered)
    if is_dispatcher:
        return DispatchCursor(loader, epochs, inner, on_inexact=on_inexact, is_warming_up=is_warming_up)
    return ShardCursor(loader, epochs, inner) if is_shard else inner


def _check_iterable(loader: Any) -> None:
    if not isinstance(loader, Iterable):
        raise UsageError(
            f"run.steps() requires a DataLoader or another iterable of batches, not {type(loader).__name__}. "
            "For a number of steps, use until=N."
        )
    if any(one.num_workers > 0 and not one.in_order for one in filter(is_torch_loader, components(loader))):
        raise UsageError("A DataLoader with in_order=False has no repeatable order. Remove that argument.")


def _check_not_registered(managed: list[Any], registered: Iterable[tuple[str, Any]]) -> None:
    """Reject a registered loader: a retry would load its state into a running iterator and repeat samples."""
    for name, value in registered:
        if any(value is one for one in managed):
            raise UsageError(
                f"run.steps() already restores the position of {name!r}. Remove it from run.protect()."
            )
