"""Keep SIGTERM from killing a rank before the job's last checkpoint is saved.

Slurm and systemd signal every process of a job, not only the launcher. A script's own handler is left alone.
"""

from __future__ import annotations

import ctypes
import os
import queue
import signal
import threading
from collections.abc import Callable
from typing import Any

from torch.utils.data._utils import signal_handling

_received: queue.SimpleQueue[None] = queue.SimpleQueue()  # unlike a lock, safe to use in a signal handler


def _on_sigterm(number: int, frame: object) -> None:
    _received.put(None)


def defer(on_signal: Callable[[], None]) -> None:
    """Call `on_signal` on another thread after the first SIGTERM, instead of exiting."""
    if threading.current_thread() is not threading.main_thread():
        return
    _protect_loader_workers()
    if signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        return

    def watch() -> None:
        _received.get()
        on_signal()

    signal.signal(signal.SIGTERM, _on_sigterm)
    os.register_at_fork(after_in_child=_restore_in_child)
    threading.Thread(target=watch, name="keepstep-sigterm", daemon=True).start()


def deliver() -> None:
    """Exit by SIGTERM, unless the script handles it. May be called on any thread."""
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:
        # `signal.signal` works only on the main thread, which may be blocked.
        ctypes.CDLL(None).signal(int(signal.SIGTERM), ctypes.c_void_p(0))
        os.kill(os.getpid(), signal.SIGTERM)


def script_handles(name: str) -> bool:
    """Return whether the script has its own handler for a signal."""
    number = signal.Signals.__members__.get(name)
    handler = None if number is None else signal.getsignal(number)
    return callable(handler) and handler not in (_on_sigterm, signal.default_int_handler)


def _restore_in_child() -> None:
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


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

    module._set_worker_signal_handlers = set_worker_signal_handlers


def _exit_when_terminated_by(parent: int) -> None:
    while signal.sigwaitinfo({signal.SIGTERM}).si_pid != parent:
        pass
    os._exit(0)
