"""Attribute an uncaught exception to the training script or to Keepstep, from its traceback."""

from __future__ import annotations

import os
import sys
import threading
import traceback
from types import FrameType, ModuleType, TracebackType
from typing import Any

import torch

from keepstep.core.failure_reports import GROUP_SETUP_FAILED
from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.worker.process import script_runner

# These forward a call for the script, so their exceptions would also be raised without Keepstep. So does every
# wrapper of a library function, which by convention holds that function in a variable of this name.
_WRAPPED = "original"
_FORWARDING_MODULES = frozenset(
    {
        "forwarding",
        "process_group",
        "work",
        "ddp",
        "nccl",
        "passthrough",
        "issuer",
        "graph_issuer",
        "dispatcher",
        "completion",
        "http_client",
    }
)
_FORWARDING_FUNCTIONS = frozenset({"exit_join", "finish", "_promoted"})
# Their OSErrors stand for those of the file system.
_FILE_MODULES = (
    "keepstep.transparent.sandbox.",
    "keepstep.transparent.journal.interception",
    "keepstep.transparent.journal.replay",
)
_DATA_LOADING_PACKAGES = (
    "keepstep.model_aware.loaders.",
    "keepstep.transparent.loaders.",
    *(
        f"keepstep.transparent.integrations.{name}"
        for name in ("hf_datasets", "mosaic", "olmo_core", "pyarrow")
    ),
)
# The script's data errors pass through these only below a cursor, whose frame identifies them.
_DATA_HELPERS = frozenset({"batches", "indices", "samplers", "loader_workers"})

_MARK = "raised_by_keepstep"
_TORCH = os.path.dirname(torch.__file__) + os.sep


def at_script_line(text: str, trace: TracebackType | None = None) -> str:
    """Prefix `text` with the innermost file:line outside Keepstep, PyTorch and the standard library, if any.

    It is looked for in `trace`, or else on the current call stack.
    """
    frames = reversed(list(traceback.walk_tb(trace))) if trace else traceback.walk_stack(sys._getframe())
    for frame, line in frames:
        if not _is_keepstep(frame) and not _is_dependency(frame):
            return f"{frame.f_code.co_filename}:{line}: {text}"
    return text


def main_thread_exception() -> BaseException | None:
    """Return the exception that the main thread is handling, as in a `finally` block. Any thread may call it."""
    handled: Any = sys._current_exceptions().get(threading.main_thread().ident or 0)
    error: BaseException | None = handled[1] if isinstance(handled, tuple) else handled  # a tuple before 3.12
    return error


def move_to_script(error: Exception) -> None:
    """Give a GPU's persistent error the script's position as its traceback. Any thread may call it.

    Every CUDA call of every thread raises such an error, so the call that has met it first says nothing about
    its cause. The position is that of the main thread, or of the exception that has ended the script.
    """
    innermost = sys._current_frames().get(threading.main_thread().ident or 0)
    entries = _script_entries([] if innermost is None else list(traceback.walk_stack(innermost))[::-1])
    if not entries and (ending := main_thread_exception()) is not None:
        entries = _script_entries(list(traceback.walk_tb(ending.__traceback__)))
    trace = None
    for frame, line in reversed(entries):
        trace = TracebackType(trace, frame, -1, line or 0)  # without an instruction, the line is used
    error.__traceback__ = trace
    error.__context__ = None
    error.__cause__ = None


def _script_entries(entries: list[tuple[FrameType, int]]) -> list[tuple[FrameType, int]]:
    """Return the frames from the script's outermost one to its innermost, without Keepstep's."""
    launcher = [index for index, (frame, _) in enumerate(entries) if _module(frame) == script_runner.__name__]
    entries = [entry for entry in entries[max(launcher, default=-1) + 1 :] if not _is_keepstep(entry[0])]
    own = [index for index, (frame, _) in enumerate(entries) if not _is_dependency(frame)]
    return entries[own[0] : own[-1] + 1] if own else []


def is_internal(error: BaseException) -> bool:
    """Whether `error` was raised by Keepstep's own code, or by a library call that Keepstep made for itself."""
    if not isinstance(error, Exception) or isinstance(error, MemoryError | torch.OutOfMemoryError):
        return False
    if getattr(error, _MARK, False):
        return True
    ours = []  # below the script's innermost frame, innermost first
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)][::-1]
    for frame in frames:
        if _is_keepstep(frame):
            ours.append(frame)
        elif not _is_dependency(frame):
            break
    if ours and ours[0] is frames[0] and _is_changed_interface(error):
        return True
    if not ours or any(map(_loads_data, ours)):
        return False
    if isinstance(error, OSError) and _module(ours[0]).startswith(_FILE_MODULES):
        return False
    return not _forwards(ours[0])


def describe_setup_failure(error: Exception) -> str:
    """Return the one line that reports an error in Keepstep's setup of a process group."""
    first_line = str(error).partition("\n")[0][:300].rstrip(".")
    return f"{GROUP_SETUP_FAILED}: {type(error).__name__}: {first_line}"


def mark_internal(error: Exception) -> None:
    """Make `is_internal` true for an error whose traceback does not show that Keepstep has caused it."""
    setattr(error, _MARK, True)


def _is_changed_interface(error: Exception) -> bool:
    """Whether a name is missing in PyTorch or Keepstep, as opposed to an object that the script has passed."""
    if not isinstance(error, AttributeError):
        return isinstance(error, NameError)
    owner = error.obj
    module = owner.__name__ if isinstance(owner, ModuleType) else getattr(owner, "__module__", "")
    return str(module).partition(".")[0] in ("torch", "keepstep") and not isinstance(owner, torch.Tensor)


def _forwards(frame: FrameType) -> bool:
    code = frame.f_code
    return (
        _module(frame).rpartition(".")[2] in _FORWARDING_MODULES
        or code.co_name in _FORWARDING_FUNCTIONS
        or _WRAPPED in code.co_varnames + code.co_freevars
    )


def _loads_data(frame: FrameType) -> bool:
    """An error in a DataLoader worker is raised again without the dataset's frames."""
    module = _module(frame)
    return module.startswith(_DATA_LOADING_PACKAGES) and module.rpartition(".")[2] not in _DATA_HELPERS


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def _is_keepstep(frame: FrameType) -> bool:
    return origin_of(frame.f_code.co_filename) is CodeOrigin.KEEPSTEP


def _is_dependency(frame: FrameType) -> bool:
    path = frame.f_code.co_filename
    return path.startswith(_TORCH) or origin_of(path) is CodeOrigin.STANDARD_LIBRARY
