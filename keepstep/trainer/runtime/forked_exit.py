"""How a forked worker ends: what its script made is ended as Python would, what it was forked with is left to the system.

Before it exits, Python takes every module apart. For torch that is half a second of work, and a private copy of each page
that it touches. `multiprocessing` ends the processes that it forks in the same way.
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

from keepstep.trainer.runtime.exit_status import leave_early

_WRITERS = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def keep_inherited() -> frozenset[str]:
    """Before the fork: what is there by now is not taken apart at a worker's end. Returns its modules' names."""
    for finalizer in list(getattr(weakref.finalize, "_registry", ())):
        finalizer.atexit = False
    return frozenset(sys.modules)


def work_and_end(work: Callable[[], None], inherited: Collection[str]) -> NoReturn:
    """Do a script's work, then end this process with its exit code.

    An exception beyond SystemExit is raised on: it ends the process in Python's own way.
    """
    code = 0
    try:
        work()
    except SystemExit as end:
        code = _exit_code(end)
    threading._shutdown()  # type: ignore[attr-defined]  # waits for all threads but daemons
    atexit._run_exitfuncs()
    threading.excepthook = lambda _: None  # a daemon finds its module gone, as at any exit
    # By type: isinstance would ask strangers' proxies for their class.
    _write_out([thing for thing in gc.get_objects() if type(thing) in _WRITERS])
    _take_apart(inherited)
    _write_out((sys.stdout, sys.stderr))  # __del__ may have printed
    leave_early(code)
    os._exit(code)


def _exit_code(end: SystemExit) -> int:
    if end.code is None or isinstance(end.code, int):
        return (end.code or 0) & 0xFF
    print(end.code, file=sys.stderr)
    return 1


def _write_out(files: Iterable[Any]) -> None:
    """Whatever is still open. A collection may close what lies below a text file before the text is written."""
    for file in files:
        with contextlib.suppress(OSError, ValueError, AttributeError):
            file.flush()


def _take_apart(inherited: Collection[str]) -> None:
    """The modules of the script, so that each `__del__` is called.

    First they only leave `sys.modules`: finalizers still find their globals. Who is held elsewhere is emptied then.
    """
    own = [name for name in sys.modules if name.partition(".")[0] not in inherited]
    left: list[weakref.ref[ModuleType]] = []
    for name in (*own, "__main__"):
        thing = sys.modules.pop(name)
        if issubclass(type(thing), ModuleType):  # cffi's libraries are none
            left.append(weakref.ref(thing))
    del thing
    gc.collect()
    for module in [held for ref in left if (held := ref()) is not None]:
        vars(module).clear()
    gc.collect()
