"""The session of a worker in transparent mode."""

from __future__ import annotations

from keepstep.core.worker.events import SafePointReached, WorkerAction, WorkerEvent
from keepstep.core.worker.phase import WorkerPhase
from keepstep.trainer.runtime.session import Session


class TransparentSession(Session):
    """A session whose recoveries run beside the training thread, which never has to reach a safe point.

    Threads wait on `lock` for the state machine's phase, so every event wakes them.
    """

    def dispatch(self, event: WorkerEvent) -> list[WorkerAction]:
        """Pass `event` to the state machine, and start any recovery that it calls for."""
        with self.lock:
            actions = super().dispatch(event)
            if self.machine.phase is WorkerPhase.TURN:
                super().dispatch(SafePointReached())
            if self.machine.phase not in (WorkerPhase.GATE, WorkerPhase.UPDATE):
                self.lock.notify_all()
        return actions

    def unsupported(self, reason: str) -> None:
        """Turn protection off. An unmodified script is never rejected."""
        if not self.checks.disabled:
            self.disable_protection(reason)
