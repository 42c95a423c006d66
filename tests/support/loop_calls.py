"""Records the calls of an event loop's thread that a file server could block.

`python -m tests.support.loop_calls FILE ARGUMENTS` runs `keepstep ARGUMENTS`, and appends these calls to FILE.
"""

from __future__ import annotations

import asyncio
import builtins
import functools
import io
import os
import re
import runpy
import subprocess
import sys
from collections.abc import Callable
from types import SimpleNamespace

# Kernel objects, shared memory and the agent's socket directory. Reading a process's memory waits for its paging.
_LOCAL = re.compile(r"(?!/proc/\d+/(environ|cmdline))(/(proc|sys|dev)\b|/tmp/keepstep-|/memfd:|\w+:)")
_OS_CALLS = (
    *("open", "close", "read", "pread", "write", "fsync", "stat", "lstat", "fstat", "statvfs", "access"),
    *("listdir", "scandir", "mkdir", "rmdir", "unlink", "remove", "rename", "replace", "truncate", "chmod"),
)


def record_loop_calls(report: Callable[[str], object], patch: Callable[..., None] = setattr) -> None:
    """Pass each such call that Keepstep makes to `report`, with the place of its innermost frame."""

    def note(call: str) -> None:
        frame = sys._getframe()
        while frame is not None and frame.f_code.co_name != "_run_once":
            if (module := frame.f_globals.get("__name__", "")).startswith("keepstep."):
                report(f"{module}:{frame.f_lineno}: {call}")
                return
            frame = frame.f_back

    def watch(owner: object, name: str, describe: Callable[..., str]) -> None:
        original = getattr(owner, name)

        @functools.wraps(original)
        def watched(*arguments, **options):
            is_on_loop = asyncio._get_running_loop() is not None
            if is_on_loop and not _LOCAL.match(target := describe(*arguments, **options)):
                note(f"{name} {target}")
            return original(*arguments, **options)

        patch(owner, name, watched)

    for name in _OS_CALLS:
        watch(os, name, _path_of)
    watch(io, "open", _path_of)
    watch(builtins, "open", _path_of)
    watch(subprocess, "_fork_exec", lambda command, *_: str(command))
    finder = SimpleNamespace(find_spec=lambda *_: None)
    watch(finder, "find_spec", lambda module, *_: module)
    patch(sys, "meta_path", [finder, *sys.meta_path])


def _path_of(path=".", *_, dir_fd=None, **__) -> str:
    if isinstance(path, int):
        return os.readlink(f"/proc/self/fd/{path}")
    return os.path.join("" if dir_fd is None else _path_of(dir_fd), os.fsdecode(path))


if __name__ == "__main__":
    with open(sys.argv.pop(1), "a", buffering=1) as calls:
        record_loop_calls(lambda line: calls.write(f"{line}\n"))
        runpy.run_module("keepstep", run_name="__main__")
