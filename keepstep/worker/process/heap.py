"""Scans of the heap that also find the objects that a script has frozen.

`gc.freeze()` hides all existing objects from `gc.get_objects()` and `gc.get_referrers()`. Scripts call it after
their setup to shorten garbage collections. `gc.get_freeze_count()` cannot reveal that call, because the fork server
and CPython 3.12 freeze objects too. A scan therefore checks that it finds a marker that is older than the script.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
import threading
from collections.abc import Callable
from typing import Any

_marker: object = sys.modules  # refers to `sys`, so that a search for referrers can find it
_unfreezing = threading.RLock()


def freeze_inherited() -> None:
    """Exclude all existing objects from garbage collections and scans. Call before the script starts."""
    global _marker
    gc.freeze()
    _marker = [sys]


def unfreeze_at_exit() -> None:
    """Let this process free its inherited objects at exit, like one that was not forked.

    Frozen cycles are never freed, and extensions such as Triton report the objects that they keep alive as leaks.
    """
    atexit.register(_unfreeze_in_process, os.getpid())


def _unfreeze_in_process(pid: int) -> None:
    # The script's forked children inherit the exit handler, but must not free their parent's objects.
    if os.getpid() == pid:
        gc.unfreeze()


def tracked_objects() -> list[Any]:
    """Return the script's objects that the garbage collector tracks. Inherited ones may be among them."""
    return _scan(gc.get_objects)


def instances_of(*classes: type) -> list[Any]:
    """Return the direct instances of classes that are defined in Python.

    Unlike `tracked_objects`, this cannot pick up a tuple that another thread is still building.
    """
    return [found for found in _scan(lambda: gc.get_referrers(sys, *classes)) if type(found) in classes]


def _scan(search: Callable[[], list[Any]]) -> list[Any]:
    found = search()
    if any(obj is _marker for obj in found):
        return found
    with _unfreezing:
        gc.unfreeze()
        try:
            return search()
        finally:
            # This also freezes younger objects, whose cycles are then never freed: do not scan in every step.
            gc.freeze()
