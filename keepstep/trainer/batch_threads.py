"""Threads that take the core from nobody when they wake (sched(7), SCHED_BATCH), with the same share of it as ever.

gloo's threads wake each other many times in one collective. Where every core is busy, a step is shorter when whoever
wakes another may finish first; where one is idle, the woken thread goes there anyway.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator


@contextlib.contextmanager
def batch_threads() -> Iterator[None]:
    """Threads that the caller starts in here are such, by inheritance. A policy that the user has chosen stays."""
    with contextlib.ExitStack() as back:
        with contextlib.suppress(OSError):  # a sandbox may forbid it
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
                back.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        yield
