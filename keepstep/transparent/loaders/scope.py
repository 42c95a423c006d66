"""Tells the patches of loaders and datasets whether to make a new iterator restorable."""

from __future__ import annotations

from collections.abc import Callable

#: Whether this process is a loader worker that a `WorkerPool` has started.
in_worker = False
#: Whether loader workers must stay restorable. It turns False when protection ends for good.
is_recording = True
#: Returns whether this process is a rank in transparent mode. `loaders.install` sets it.
in_rank: Callable[[], bool] = lambda: False  # noqa: E731
#: Gets each batch that a prefetching loader hands to the script.
on_batch: Callable[[object], None] = lambda batch: None  # noqa: E731
