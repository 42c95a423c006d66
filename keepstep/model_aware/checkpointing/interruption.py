"""`ScriptInterrupter`: ends a block or an aside that keeps the training thread from an emergency save.

Only that thread can save a model-aware rank. An aborted step ends at its next module call or collective, but a script
that sleeps or spins reaches neither. So a signal's handler raises `StepInterrupted` in it.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import FrameType

import keepstep
from keepstep.errors import StepInterrupted
from keepstep.model_aware.collectives.interrupt import interrupt_if_aborted
from keepstep.model_aware.session import ModelAwareSession
from keepstep.wire.signals import INTERRUPT_SIGNAL
from keepstep.worker.process import script_runner

REPEAT_S = 0.5
_PACKAGE = os.path.dirname(keepstep.__file__) + os.sep


class ScriptInterrupter:
    """Signals the main thread until it has answered the request for an emergency save.

    Args:
        are_weights_unchanged: Returns False while the script has swapped in other weights. It may then be in the
            middle of the swap or of its reversal, so only a module call or a collective may raise.
    """

    def __init__(self, session: ModelAwareSession, are_weights_unchanged: Callable[[], bool]) -> None:
        self._session = session
        self._are_weights_unchanged = are_weights_unchanged

    def install(self) -> None:
        """Prepare for emergency saves, if the job has any. Call it on the training thread."""
        checkpoints = self._session.checkpoints
        if checkpoints.enabled and threading.current_thread() is threading.main_thread():
            signal.signal(INTERRUPT_SIGNAL, self._on_signal)
            checkpoints.on_emergency_save = self._begin

    def _begin(self) -> None:
        self._session.groups.interrupts_asides = True
        threading.Thread(target=self._send_signals, name="keepstep-interrupter", daemon=True).start()

    def _send_signals(self) -> None:
        session = self._session
        time.sleep(REPEAT_S)  # most steps end by themselves
        while (
            session.checkpoints.emergency_save_due and signal.getsignal(INTERRUPT_SIGNAL) == self._on_signal
        ):
            if session.groups.in_aborted_step:
                signal.pthread_kill(threading.main_thread().ident or 0, INTERRUPT_SIGNAL)
            time.sleep(REPEAT_S)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        is_unwinding = isinstance(
            sys.exception(), StepInterrupted
        )  # the script's `finally` blocks must finish
        if not is_unwinding and _is_in_script(frame) and self._are_weights_unchanged():
            interrupt_if_aborted(self._session.groups)


def _is_in_script(frame: FrameType | None) -> bool:
    """Return whether no call into Keepstep is under way. Its code does not expect an exception at every line."""
    files = (caller.f_code.co_filename for caller, _ in traceback.walk_stack(frame))
    return next((file for file in files if file.startswith(_PACKAGE)), None) in (None, script_runner.__file__)
