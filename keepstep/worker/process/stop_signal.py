"""Keep SIGTERM from a rank's script until the job's last checkpoint is saved.

Slurm and systemd signal every process of a job, not only the launcher. A script's own handler is deferred too: it
may exit, or set a flag that a transparent-mode snapshot would carry into the next job.
"""

from __future__ import annotations

import ctypes
import math
import os
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from torch.utils.data._utils import signal_handling

from keepstep.patching.pytorch import torch_patches

STOPPING_S = 300.0  # a script that trains for longer after its handler has run is not going to stop

_native: Any = sys.modules["_signal"]  # `signal` looks its functions up there at each call


class _Deferral:
    """Owns the process's SIGTERM handler. To the script, `handler` seems to be installed."""

    def __init__(self) -> None:
        self.handler: Any = _native.getsignal(signal.SIGTERM)
        # Unlike a lock, safe in a signal handler.
        self.received: queue.SimpleQueue[None] = queue.SimpleQueue()
        self.pending = self.released = False
        self.handled_s = -math.inf
        self._install, self._installed = _native.signal, _native.getsignal
        self._set(signal.SIGTERM, self.handler)
        _native.signal, _native.getsignal = self._set, self._get

    def _set(self, number: int, handler: Any) -> Any:
        if number != signal.SIGTERM:
            return self._install(number, handler)
        defers = callable(handler) or handler == _native.SIG_DFL
        self._install(number, self._on_sigterm if defers else handler)
        previous, self.handler = self.handler, handler
        return previous

    def _get(self, number: int) -> Any:
        return self.handler if number == signal.SIGTERM else self._installed(number)

    def _on_sigterm(self, number: int, frame: FrameType | None) -> None:
        self.pending = True  # before `released` is read, so that one of the two threads acts
        if not self.released:
            self.received.put(None)
        elif callable(self.handler):
            self.pending, self.handled_s = False, time.monotonic()
            self.handler(number, frame)
        else:
            _exit_by_sigterm()

    def remove(self) -> None:
        """Give the signal back to the script, in a forked child."""
        _native.signal, _native.getsignal = self._install, self._installed
        self._install(signal.SIGTERM, self.handler)


_deferral: _Deferral | None = None


def defer(on_signal: Callable[[], None]) -> None:
    """Call `on_signal` on another thread after the first SIGTERM, instead of exiting or running the script's handler."""
    global _deferral
    if threading.current_thread() is not threading.main_thread():
        return
    _protect_loader_workers()
    if _deferral is not None or signal.getsignal(signal.SIGTERM) is None:  # None: installed by native code
        return
    deferral = _deferral = _Deferral()

    def watch() -> None:
        deferral.received.get()
        on_signal()

    os.register_at_fork(after_in_child=_remove_in_child)
    threading.Thread(target=watch, name="keepstep-sigterm", daemon=True).start()


def deliver() -> None:
    """Stop deferring. Exit by SIGTERM, or let the script's handler have any that has arrived. Any thread."""
    if (deferral := _deferral) is None or deferral.released:
        return
    deferral.released = True
    if deferral.handler == _native.SIG_DFL:
        _exit_by_sigterm()
    elif deferral.pending:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def script_handles(name: str) -> bool:
    """Return whether the script has its own handler for a signal."""
    number = signal.Signals.__members__.get(name)
    handler = None if number is None else signal.getsignal(number)
    return callable(handler) and handler is not signal.default_int_handler


def script_was_signaled() -> bool:
    """Return whether the script's handler has just run, so that its variables may now tell it to stop."""
    return _deferral is not None and time.monotonic() - _deferral.handled_s < STOPPING_S


def _exit_by_sigterm() -> None:
    # `signal.signal` works only on the main thread, which may be blocked.
    ctypes.CDLL(None).signal(int(signal.SIGTERM), ctypes.c_void_p(0))
    os.kill(os.getpid(), signal.SIGTERM)


def _remove_in_child() -> None:
    global _deferral
    deferral, _deferral = _deferral, None
    if deferral is not None:
        deferral.remove()


def _protect_loader_workers() -> None:
    """Make forked DataLoader workers accept SIGTERM only from their rank, which raises an error if one dies."""
    module: Any = signal_handling
    original = getattr(module, "_set_worker_signal_handlers", None)
    if original is None:
        return

    def set_worker_signal_handlers() -> None:
        original()
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        threading.Thread(target=_exit_when_terminated_by, args=(os.getppid(),), daemon=True).start()

    torch_patches.assign(module, "_set_worker_signal_handlers", set_worker_signal_handlers)


def _exit_when_terminated_by(parent: int) -> None:
    while signal.sigwaitinfo({signal.SIGTERM}).si_pid != parent:
        pass
    os._exit(0)
