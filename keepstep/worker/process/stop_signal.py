"""Keep stop signals from a rank's script until the job's last checkpoint is saved.

Slurm and systemd signal every process of a job, not only the launcher. A script's own handler is deferred too: it
may exit, or set a flag that a transparent-mode snapshot would carry into the next job.
"""

from __future__ import annotations

import _thread
import contextlib
import ctypes
import os
import queue
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterable
from types import CodeType, FrameType
from typing import Any

from torch.utils.data._utils import signal_handling

from keepstep import clock
from keepstep.patching.pytorch import torch_patches
from keepstep.worker.process.standstill import sampler

STOPPING_S = 300.0  # a script that trains for longer after its handler has run is not going to stop

_DEFAULT_HANDLERS = (signal.SIG_DFL, signal.default_int_handler)
_native: Any = sys.modules["_signal"]  # `signal` looks its functions up there at each call

#: Returns the context in which the script's handler runs. That is often inside `optimizer.step()`, after the save.
handler_context: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
#: The script's handler does not run inside these functions, which stand for calls that no handler could interrupt.
uninterruptible: frozenset[CodeType] = frozenset()


class _Deferral:
    """Owns the process's handlers of the stop signals. To the script, `handlers` seem to be installed.

    Attributes:
        pending: The signals that have arrived and are held back.
        released: Those whose next arrival goes to the script. SIGTERM stays released.
        handled_s: When the script's handler ran: the last time for SIGTERM, and the first time for the others.
            A script that has outlived one of those by `STOPPING_S` uses it for something else, perhaps regularly.
    """

    def __init__(self, numbers: Iterable[int]) -> None:
        self.handlers: dict[int, Any] = {number: _native.getsignal(number) for number in numbers}
        # Unlike a lock, safe in a signal handler.
        self.received: queue.SimpleQueue[int] = queue.SimpleQueue()
        self.pending: set[int] = set()
        self.released: set[int] = set()
        self.handled_s: dict[int, float] = {}
        self._install, self._installed = _native.signal, _native.getsignal
        for number, handler in self.handlers.items():
            self._set(number, handler)
        _native.signal, _native.getsignal = self._set, self._get

    def _set(self, number: int, handler: Any) -> Any:
        if number not in self.handlers:
            return self._install(number, handler)
        defers = callable(handler) or handler == _native.SIG_DFL
        self._install(number, self._on_signal if defers else handler)
        previous, self.handlers[number] = self.handlers[number], handler
        return previous

    def _get(self, number: int) -> Any:
        return self.handlers[number] if number in self.handlers else self._installed(number)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self.pending.add(number)  # before `released` is read, so that one of the two threads acts
        if number not in self.released:
            self.received.put(number)
        elif frame and any(outer.f_code in uninterruptible for outer, _ in traceback.walk_stack(frame)):
            # The new thread needs the GIL, so the signal returns a little later.
            _thread.start_new_thread(signal.pthread_kill, (threading.get_ident(), number))
        elif callable(handler := self.handlers[number]):
            self.pending.discard(number)
            if number == signal.SIGTERM:
                self.handled_s[number] = clock.running_s()
            else:
                self.handled_s.setdefault(number, clock.running_s())
                self.released.discard(number)
            with handler_context():
                handler(number, frame)
        else:
            _exit_by(number)

    def release(self, number: int) -> None:
        """Let a signal take its effect, now if it is pending."""
        if number in self.released or number not in self.handlers:
            return
        self.released.add(number)
        if self.handlers[number] == _native.SIG_DFL:
            _exit_by(number)
        elif number in self.pending:
            signal.pthread_kill(threading.main_thread().ident or 0, number)

    def watch(self, on_signal: Callable[[str], bool], timeout_s: float) -> None:
        """Report each signal that arrives, and release those that nobody delivers in time. Never returns."""
        while True:
            try:
                number = clock.get(self.received, timeout_s) if self.pending else self.received.get()
            except queue.Empty:
                for number in self.pending.copy():
                    self.release(number)
            else:
                if not on_signal(signal.Signals(number).name):
                    self.release(number)

    def remove(self) -> None:
        """Give the signals back to the script, in a forked child."""
        _native.signal, _native.getsignal = self._install, self._installed
        for number, handler in self.handlers.items():
            self._install(number, handler)


_deferral: _Deferral | None = None


def defer(names: Iterable[str], on_signal: Callable[[str], bool], timeout_s: float) -> None:
    """Hold back these signals until `deliver`, instead of exiting or running the script's handler.

    Args:
        on_signal: Gets the name of each that arrives, on another thread. It returns False to deliver it at once.
        timeout_s: The longest wait for `deliver`.
    """
    global _deferral
    if threading.current_thread() is not threading.main_thread() or _deferral is not None:
        return
    numbers = [signal.Signals[name].value for name in names]
    _protect_loader_workers(numbers)
    _deferral = _Deferral(number for number in numbers if not _has_native_handler(number))
    os.register_at_fork(after_in_child=_remove_in_child)
    threading.Thread(
        target=_deferral.watch, args=(on_signal, timeout_s), name="keepstep-sigterm", daemon=True
    ).start()


def _has_native_handler(number: int) -> bool:
    """Return whether native code handles a signal, as after `faulthandler.register`. Python could not call it."""
    handler = signal.getsignal(number)
    if handler != signal.SIG_DFL or number == signal.SIGTERM:  # crash reporters catch SIGTERM only to exit
        return handler is None
    installed = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    return installed(number) is not None


def deliver(name: str) -> None:
    """Exit by this signal, or let the script's handler have it, and any others that have arrived. Any thread."""
    if (deferral := _deferral) is None:
        return
    others = deferral.pending.copy()
    if (number := signal.Signals.__members__.get(name)) is not None:
        others.discard(number)
        deferral.release(number.value)
    for other in others:
        # A signal that would end the process waits for its own delivery, because the job may save first.
        if other != signal.SIGTERM and script_handles(signal.Signals(other).name):
            deferral.release(other)


def script_handles(name: str) -> bool:
    """Return whether the script has its own handler for a signal."""
    number = signal.Signals.__members__.get(name)
    handler = None if number is None else signal.getsignal(number)
    return callable(handler) and handler is not signal.default_int_handler


def recently_handled() -> str | None:
    """Return a signal whose handler has just run, so that the script's variables may now tell it to stop."""
    handled_s = {} if _deferral is None else _deferral.handled_s.copy()
    recent = (number for number, at_s in handled_s.items() if clock.running_s() - at_s < STOPPING_S)
    return next((signal.Signals(number).name for number in recent), None)


def _exit_by(number: int) -> None:
    sampler.wait_before_exit()
    # `signal.signal` works only on the main thread, which may be blocked.
    ctypes.CDLL(None).signal(number, ctypes.c_void_p(0))
    os.kill(os.getpid(), number)


def _remove_in_child() -> None:
    global _deferral
    deferral, _deferral = _deferral, None
    if deferral is not None:
        deferral.remove()


def _protect_loader_workers(numbers: list[int]) -> None:
    """Make forked DataLoader workers accept stop signals only from their rank, which raises an error if one dies."""
    module: Any = signal_handling
    original = getattr(module, "_set_worker_signal_handlers", None)
    if original is None:
        return

    def set_worker_signal_handlers() -> None:
        original()
        unhandled = (number for number in numbers if signal.getsignal(number) in _DEFAULT_HANDLERS)
        fatal = {signal.SIGTERM, *(number for number in unhandled if not _has_native_handler(number))}
        signal.pthread_sigmask(signal.SIG_BLOCK, fatal)
        threading.Thread(target=_exit_when_terminated_by, args=(os.getppid(), fatal), daemon=True).start()

    torch_patches.assign(module, "_set_worker_signal_handlers", set_worker_signal_handlers)


def _exit_when_terminated_by(parent: int, numbers: set[int]) -> None:
    while signal.sigwaitinfo(numbers).si_pid != parent:
        pass
    os._exit(0)
