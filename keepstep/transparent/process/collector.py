"""Keeps Python's garbage collector from disturbing snapshots and their comparison."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def collector_paused() -> Iterator[None]:
    """Collections would slow a walk down, and run finalizers that could change what is being read."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def collect_before_comparison() -> None:
    """Free all garbage, so that the next snapshot does not depend on when the collector last ran.

    Weak references still lead to garbage, and its finalizers have yet to update their registries. A script that has
    turned the collector off decides by itself when that happens, and does so alike in every process.
    """
    if gc.isenabled() and gc.get_threshold()[0]:
        gc.collect()
