"""Run a Python command line in this process, as if a new interpreter had been started with it. Must not import torch."""

from __future__ import annotations

import builtins
import ctypes
import os
import random
import runpy
import sys
import types
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import BuiltinImporter, SourceFileLoader
from types import TracebackType
from typing import Any

from keepstep.worker.process.semaphores import name_semaphores
from keepstep.worker.process.timers import patches as timer_patches

CANNOT_OPEN = 2  # Python's own exit code for a missing script
# Called with the exception or non-zero exit that ends the script. Unlike `sys.excepthook`, no script replaces them.
failure_hooks: list[Callable[[BaseException], None]] = []

_PR_SET_MM, _PR_SET_MM_MAP = 35, 14
_MAP_FIELDS = (
    *("start_code", "end_code", "start_data", "end_data", "start_brk", "brk", "start_stack"),
    *("arg_start", "arg_end", "env_start", "env_end", "auxv"),
)
_cmdline_buffer: Any = None  # kept alive: the kernel reads it for the life of the process


class _MemoryMap(ctypes.Structure):
    """struct prctl_mm_map of linux/prctl.h."""

    _fields_ = (
        *((name, ctypes.c_uint64) for name in _MAP_FIELDS),
        ("auxv_size", ctypes.c_uint32),
        ("exe_fd", ctypes.c_int32),
    )


def set_proc_cmdline(command: Sequence[str], environment: Mapping[str, str]) -> None:
    """Set /proc/self/cmdline and /proc/self/environ, as an exec would. Raises OSError."""
    global _cmdline_buffer
    with open("/proc/self/stat", encoding="utf-8", errors="replace") as file:
        fields = file.read().rpartition(")")[2].split()
    words = b"".join(os.fsencode(word) + b"\0" for word in command)
    pairs = b"".join(os.fsencode(f"{name}={value}") + b"\0" for name, value in environment.items())
    buffer = ctypes.create_string_buffer(words + pairs)
    start = ctypes.addressof(buffer)
    libc = ctypes.CDLL(None, use_errno=True)
    libc.sbrk.restype, libc.sbrk.argtypes = ctypes.c_void_p, [ctypes.c_ssize_t]
    # Field numbers as in proc(5), which counts from 1. The first two fields were cut off above.
    code_from, code_to, stack, data_from, data_to, brk = (
        int(fields[n - 3]) for n in (26, 27, 28, 45, 46, 47)
    )
    middle = start + len(words)
    memory_map = _MemoryMap(
        *(code_from, code_to, data_from, data_to, brk, libc.sbrk(0), stack),
        *(start, middle, middle, middle + len(pairs), 0, 0, -1),
    )
    size = ctypes.c_ulong(ctypes.sizeof(memory_map))
    if libc.prctl(_PR_SET_MM, _PR_SET_MM_MAP, ctypes.byref(memory_map), size, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_MM_MAP)")
    _cmdline_buffer = buffer


def run(command: Sequence[str], *, on_end: Callable[[bool], None] = lambda succeeded: None) -> None:
    """Run `[python, -u, ...]` with a script, `-m MODULE` or `-c CODE`, as Python itself would.

    `on_end` is told whether the script succeeded, before the interpreter starts to shut down.
    """
    sys.orig_argv = list(command)
    _reseed()
    _forget_own_command()
    timer_patches.install()
    if page := os.environ.get("KEEPSTEP_PAGE"):
        name_semaphores(page)
    words = list(command[2:])
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    # Multiprocessing's name for it, under which spawned children pickle its classes.
    if "__mp_main__" in sys.modules:
        sys.modules["__mp_main__"] = main
    if sys.version_info < (3, 14):  # later it would hide the script's lazy annotations
        vars(main).update(__annotations__={})
    vars(main).update(__builtins__=builtins, __loader__=BuiltinImporter)
    if words[0] == "-m":
        sys.argv = ["-m", *words[2:]]
        _set_first_path(os.getcwd())
        _guarded(lambda: runpy._run_module_as_main(words[1]), on_end)  # type: ignore[attr-defined]
        return
    if words[0] == "-c":
        sys.argv = ["-c", *words[2:]]
        _guarded(lambda: _execute(words[1], "<string>", main), on_end)
        return
    script = os.path.join(os.getcwd(), words[0])
    try:
        with open(script, "rb") as file:
            source = file.read()
    except OSError as error:
        print(f"{command[0]}: can't open file {words[0]!r}: {error}", file=sys.stderr)
        on_end(False)
        sys.exit(CANNOT_OPEN)
    vars(main).update(__file__=script, __loader__=SourceFileLoader("__main__", script))
    if sys.version_info < (3, 15):
        vars(main).update(__cached__=None)
    sys.argv = words
    _set_first_path(os.path.dirname(os.path.realpath(script)))
    _guarded(lambda: _execute(source, script, main), on_end)


def _forget_own_command() -> None:
    """Python 3.13 keeps the code after `-c`, and would quote it in tracebacks through the script's `exec` calls."""
    if (linecache := sys.modules.get("linecache")) is not None:
        linecache.cache.pop("<string>", None)
        getattr(linecache, "_interactive_cache", {}).clear()  # where later patch releases keep it


def _set_first_path(directory: str) -> None:
    if not sys.flags.safe_path:
        sys.path[0] = directory


def _execute(source: str | bytes, name: str, main: types.ModuleType) -> None:
    # Without this file's `__future__` import.
    exec(compile(source, name, "exec", dont_inherit=True), vars(main))


def _reseed() -> None:
    """Reseed the generators that are seeded on import, so that forked workers do not share a seed."""
    random.seed()
    if (numpy := sys.modules.get("numpy")) is not None:
        numpy.random.seed()


def _guarded(work: Callable[[], object], on_end: Callable[[bool], None]) -> None:
    """Run `work`. Report an exception as uncaught, without this file's frames, and exit."""
    try:
        work()
    except SystemExit as end:
        succeeded = end.code in (None, 0)
        if not succeeded:
            _run_failure_hooks(end)
        on_end(succeeded)
        raise
    except BaseException as error:
        error.__traceback__ = _script_frames(error.__traceback__)
        sys.excepthook(type(error), error, error.__traceback__)
        sys.stderr.flush()
        _run_failure_hooks(error)
        on_end(False)
        if isinstance(error, KeyboardInterrupt):  # Python ends itself with SIGINT, after its normal shutdown
            sys.excepthook = lambda *_: None
            raise
        sys.exit(1)
    on_end(True)


def _run_failure_hooks(error: BaseException) -> None:
    for hook in failure_hooks:
        hook(error)


def _script_frames(trace: TracebackType | None) -> TracebackType | None:
    while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
        trace = trace.tb_next
    return trace
