"""Fast exit for a forked worker: finalize the script's objects, and skip those inherited from the fork
server.

Python tears down every module at exit. For torch that takes half a second, and copies every shared page that
it touches. `multiprocessing` ends its forked processes in the same way.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import os
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Iterable
from types import ModuleType
from typing import Any, NoReturn

from keepstep.worker.process.exit_status import write_status
from keepstep.worker.process.heap import tracked_objects

_WRITERS = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def keep_inherited() -> frozenset[str]:
    """Exclude everything loaded so far from a worker's teardown, and return the module names. Call before
    forking.
    """
    for finalizer in list(getattr(weakref.finalize, "_registry", ())):
        finalizer.atexit = False
    return frozenset(sys.modules)


def run_and_exit(work: Callable[[], None], inherited: Collection[str]) -> NoReturn:
    """Run `work`, then exit the process with its exit code.

    Exceptions other than SystemExit propagate, and end the process through Python's normal shutdown.
    """
    code = 0
    try:
        work()
    except SystemExit as end:
        code = _exit_code(end)
    threading._shutdown()  # type: ignore[attr-defined]  # waits for all threads but daemons
    atexit._run_exitfuncs()
    threading.excepthook = lambda _: None  # daemon threads may find their modules gone, as at any exit
    flush_open_files()
    _tear_down_modules(inherited)
    _flush((sys.stdout, sys.stderr))  # __del__ may have printed
    write_status(code)
    os._exit(code)


def _exit_code(end: SystemExit) -> int:
    if end.code is None or isinstance(end.code, int):
        return (end.code or 0) & 0xFF
    print(end.code, file=sys.stderr)
    return 1


def flush_open_files() -> None:
    """Flush every buffered file of this process."""
    # Compare types, because isinstance would look up `__class__` on third-party proxy objects.
    _flush([obj for obj in tracked_objects() if type(obj) in _WRITERS])


def _flush(files: Iterable[Any]) -> None:
    """Flush open files. Garbage collection may close a text file's buffer before the text is written."""
    for file in files:
        with contextlib.suppress(OSError, ValueError, AttributeError):
            file.flush()


def _tear_down_modules(inherited: Collection[str]) -> None:
    """Tear down the script's modules, so that every `__del__` runs.

    They are first only removed from `sys.modules`, so that finalizers still find their globals. Modules that
    are still referenced afterwards are cleared.
    """
    sys.modules.pop("__mp_main__", None)  # multiprocessing's second name for `__main__`
    own = [name for name in sys.modules if name.partition(".")[0] not in inherited]
    left: list[weakref.ref[ModuleType]] = []
    for name in (*own, "__main__"):
        obj = sys.modules.pop(name)
        if issubclass(type(obj), ModuleType):  # cffi libraries are not modules
            left.append(weakref.ref(obj))
    del obj
    gc.collect()
    sys.unraisablehook = _report_unless_global_is_gone
    for module in [held for ref in left if (held := ref()) is not None]:
        vars(module).clear()
    gc.collect()


def _report_unless_global_is_gone(unraisable: sys.UnraisableHookArgs) -> None:
    """Hide the errors that only the clearing causes, as in SQLAlchemy's hundreds of weak reference callbacks."""
    if not isinstance(unraisable.exc_value, NameError):
        sys.__unraisablehook__(unraisable)
