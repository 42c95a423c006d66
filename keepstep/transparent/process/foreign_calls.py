"""Counts the script's own calls of C functions through ctypes.

No snapshot holds a C library's globals, so only a drill can show that they do not matter. If just a few steps make such
calls, a drill must repeat one of those, however short they are. See `core.long_segments`.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from typing import Any

from keepstep.system.code_origin import CodeOrigin, origin_of

_LOADING_MODULES = ("ctypes", "numpy.ctypeslib", "keepstep.patching.", __name__)
# These only tune or observe the process and its GPU.
_STATELESS_PREFIXES = ("malloc_", "mallopt", "posix_fadvise", "prctl", "sched_", "cuda", "nvml", "nvtx")

_count = 0


def count_foreign_calls() -> int:
    """Return the number of calls so far."""
    return _count


def _is_loaded_by_script() -> bool:
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        if not str(frame.f_globals.get("__name__")).startswith(_LOADING_MODULES):
            return origin_of(frame.f_code.co_filename) is CodeOrigin.SCRIPT
    return False


def load_library(original: Callable[..., None], library: Any, /, *args: Any, **kwargs: Any) -> None:
    """Stand in for `CDLL.__init__`."""
    original(library, *args, **kwargs)
    if not _is_loaded_by_script():
        return
    function_class = library._FuncPtr  # each library has its own
    native_call = function_class.__call__

    def call(function: Any, /, *args: Any, **kwargs: Any) -> Any:
        global _count
        _count += not getattr(function, "__name__", "").startswith(_STATELESS_PREFIXES)
        return native_call(function, *args, **kwargs)

    function_class.__call__ = call
