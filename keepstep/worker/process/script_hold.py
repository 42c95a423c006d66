"""`hold_script`: stop all of the script's threads for good, while Keepstep's own keep running.

A thread may be inside a native call, such as `Tensor.item()`, that an abort of NCCL will end with an invalid result.
So each thread gets a profile function, which the interpreter runs at its next call or return.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import signal
import sys
import threading
import traceback
from types import FrameType

from keepstep.worker.process.uncompiled import never_compile

_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep
# This code calls PyTorch and the script's tensor subclasses under locks that a recovery needs.
_TAKES_LOCKS = tuple(
    _PACKAGE + path
    for path in (
        "transparent/collectives/",
        "transparent/commit/",
        "transparent/journal/",
        "transparent/tensors/",
        "transparent/undo/",  # it also stands between Keepstep and `os.kill`
        "worker/groups/",
        "worker/mirror/",
        "worker/session/session.py",
    )
)
# This code has such locks too, but releases them before it calls the script.
_RUNS_ON = (_PACKAGE, threading.__file__, "<frozen importlib.")
_EXIT_HOOKS = _PACKAGE + "worker/session/shutdown.py"
_TRACE_RETURN = 3  # PyTrace_RETURN


def hold_script() -> None:
    """Keep every thread but Keepstep's from making another call in the script or its libraries."""
    # A progress bar or a tracker may wrap these streams with a lock, which a held thread would never release.
    sys.stdout = sys.__stdout__
    sys.stderr = sys.__stderr__
    never_compile(_on_event)
    if sys.version_info >= (3, 12):
        threading.setprofile_all_threads(_on_event)
    else:
        never_compile(_on_native_event)
        threading.setprofile(_on_event)
        _profile_running_threads()


def _on_event(frame: FrameType, event: str, argument: object) -> None:
    running = frame.f_back if event == "return" else frame
    if running is None:
        return
    files = [caller.f_code.co_filename for caller, _ in traceback.walk_stack(running)]
    if files[0] == threading.__file__:  # a thread that is starting or ending has no name
        return
    # A script that has ended must still be able to exit with its status.
    if threading.current_thread().name.startswith("keepstep-") or _EXIT_HOOKS in files:
        sys.setprofile(None)
    elif not files[0].startswith(_RUNS_ON) and not any(file.startswith(_TAKES_LOCKS) for file in files):
        # A signal would interrupt the wait, and run the script's handler.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        threading.Event().wait()


def _on_native_event(owner: int | None, frame: FrameType, event: int, argument: int | None) -> int:
    _on_event(frame, "return" if event == _TRACE_RETURN else "call", None)
    return 0


_POINTER = ctypes.c_void_p
_NATIVE_PROFILE = ctypes.PYFUNCTYPE(ctypes.c_int, _POINTER, ctypes.py_object, ctypes.c_int, _POINTER)(
    _on_native_event
)


def _profile_running_threads() -> None:
    """Do on Python 3.11 what `threading.setprofile_all_threads` does later."""
    api = ctypes.pythonapi
    interpreter = ctypes.PYFUNCTYPE(_POINTER)(("PyInterpreterState_Get", api))()
    first_state = ctypes.PYFUNCTYPE(_POINTER, _POINTER)(("PyInterpreterState_ThreadHead", api))
    next_state = ctypes.PYFUNCTYPE(_POINTER, _POINTER)(("PyThreadState_Next", api))
    set_profile = ctypes.PYFUNCTYPE(ctypes.c_int, _POINTER, _POINTER, _POINTER)(("_PyEval_SetProfile", api))
    # A thread that ends frees its state. These iterators run no bytecode, so no other thread gets the GIL meanwhile.
    states: list[int] = []
    linked = itertools.chain(map(first_state, [interpreter]), map(next_state, states))
    collecting = map(states.append, itertools.takewhile(bool, linked))
    setting = map(set_profile, states, itertools.repeat(_NATIVE_PROFILE), itertools.repeat(None))
    list(itertools.chain(collecting, setting))
