"""Tells the patches of loaders and datasets whether to make a new iterator restorable, and how to close an old one."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

#: Whether this process is a loader worker that a `WorkerPool` has started.
in_worker = False
#: Whether loader workers must stay restorable. It turns False when protection ends for good.
is_recording = True
#: Returns whether this process is a rank in transparent mode. `loaders.install` sets it.
in_rank: Callable[[], bool] = lambda: False  # noqa: E731
#: Gets each batch that a prefetching loader hands to the script.
on_batch: Callable[[object], None] = lambda batch: None  # noqa: E731
#: The integrations' contexts for `without_exit_waits`.
exit_wait_switches: list[Callable[[], contextlib.AbstractContextManager[object]]] = []


@contextlib.contextmanager
def without_exit_waits() -> Iterator[None]:
    """Turn off the waits with which libraries' iterators prepare for the interpreter's exit when they are closed.

    A restore drops unfinished iterators, and its process goes on.
    """
    with contextlib.ExitStack() as contexts:
        for context in exit_wait_switches:
            contexts.enter_context(context())
        yield
