"""`ProgramRecorder`: has the programs that the script starts log their changes too, through `libc/record.c`.

Must not import torch.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import inspect
import itertools
import os
import shlex
import shutil
import subprocess
from collections.abc import Mapping
from typing import Any

from keepstep.checkpoint.undo_log import LoggedEffect
from keepstep.native.libraries import HOOKS
from keepstep.patching.patches import Patches
from keepstep.transparent.sandbox import places
from keepstep.transparent.sandbox.libc.hooks import RecordingHooks
from keepstep.transparent.undo import callers, coverage, open_files
from keepstep.transparent.undo.tracker import ChangeTracker

STEP_VARIABLE = "KEEPSTEP_CHANGE_STEP"
# These start compilers and services, whose files are their own.
_EXEMPT_CALLERS = ("keepstep", "torch", "triton", "wandb")


class ProgramRecorder:
    """Patches the functions that start programs."""

    def __init__(self, tracker: ChangeTracker, patches: Patches) -> None:
        self._tracker = tracker
        self._signature = inspect.signature(subprocess.Popen._execute_child)  # type: ignore[attr-defined]
        if self._signature.parameters.keys() >= {
            "args",
            "executable",
            "cwd",
            "env",
            "shell",
            "c2pwrite",
            "errwrite",
        }:
            patches.method(subprocess.Popen, "_execute_child", self._execute_child)
        patches.function(os, "system", self._system)

    @functools.cached_property
    def _hooks(self) -> RecordingHooks | None:
        spool = self._tracker.spool
        with contextlib.suppress(OSError):  # the job has warned that the library cannot be used
            if not HOOKS.is_turned_off():
                return RecordingHooks(
                    spool.folder, spool.versions, spool.versions_mount, places.shared_folders()
                )
        return None

    def _variables(self, program: str | None, environment: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
        """Return what a program's environment needs, or nothing if it is to run as it is."""
        tracker = self._tracker
        step = tracker.step_of_change()
        if step is None or callers.nearest_package() in _EXEMPT_CALLERS:
            return {}
        with tracker.suspended:
            hooks = self._hooks
        if hooks is None or program is None or not hooks.suits(program):
            return {}
        tracker.add(step, LoggedEffect.PROGRAM)
        tracker.forget_new_files()
        library = hooks.path_in(os.path.dirname(os.environ.get("KEEPSTEP_SOCKET", "")))
        preloaded = environment.get(b"LD_PRELOAD", b"") + b":" + os.fsencode(library)
        return {b"LD_PRELOAD": preloaded, STEP_VARIABLE.encode(): b"%d" % step}

    def _system(self, original: Any, /, command: Any) -> Any:
        if not (variables := self._variables("/bin/sh", _real_environment())):
            return original(command)
        words = [
            f"{os.fsdecode(name)}={shlex.quote(os.fsdecode(value))}" for name, value in variables.items()
        ]
        return original(f"{' '.join(words)} exec /bin/sh -c {shlex.quote(os.fsdecode(command))} sh")

    def _execute_child(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        call = self._signature.bind(*args, **kwargs)
        with contextlib.suppress(OSError, TypeError, ValueError, LookupError):  # the call itself reports it
            given = call.arguments
            environment = _real_environment() if given["env"] is None else _as_bytes(given["env"])
            if variables := self._variables(_program_of(given, environment), environment):
                given["env"] = environment | variables
                self._note_output(given["c2pwrite"], int(variables[STEP_VARIABLE.encode()]))
                self._note_output(given["errwrite"], int(variables[STEP_VARIABLE.encode()]))
        return original(*call.args, **call.kwargs)

    def _note_output(self, descriptor: int, step: int) -> None:
        """The library logs only appends, so note where a program begins to continue another file."""
        if descriptor > 2 and not open_files.is_appending(descriptor):
            path = coverage.path_of(descriptor)
            if os.path.isfile(path) and coverage.covers(path):
                start = os.lseek(descriptor, 0, os.SEEK_CUR)
                self._tracker.add(step, LoggedEffect.WRITE, path, start=start)


def _program_of(given: Mapping[str, Any], environment: Mapping[bytes, bytes]) -> str | None:
    """Return the file that `Popen` is going to execute."""
    words = given["args"]
    first = words if isinstance(words, str | bytes | os.PathLike) else words[0]
    name = os.fsdecode(given["executable"] or ("/bin/sh" if given["shell"] else first))
    if os.path.dirname(name):
        return os.path.join(os.fsdecode(given["cwd"] or "."), name)
    return shutil.which(name, path=os.fsdecode(environment.get(b"PATH", os.defpath)))


def _as_bytes(environment: Mapping[Any, Any]) -> dict[bytes, bytes]:
    return {os.fsencode(name): os.fsencode(value) for name, value in environment.items()}


def _real_environment() -> dict[bytes, bytes]:
    """Return what a child would inherit. `os.environ` lacks the variables that native code has set."""
    variables = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.CDLL(None), "environ")
    entries = itertools.takewhile(bool, map(variables.__getitem__, itertools.count()))
    return {name: value for name, _, value in (entry.partition(b"=") for entry in entries) if name}
