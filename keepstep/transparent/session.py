"""The session of a worker in transparent mode."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from keepstep.core.worker.events import SafePointReached, WorkerAction, WorkerEvent
from keepstep.core.worker.phase import WorkerPhase
from keepstep.trainer.runtime.agent_client import Identity
from keepstep.trainer.runtime.session import Session


class TransparentSession(Session):
    """A session whose recoveries run beside the training thread, which never has to reach a safe point.

    Threads wait on `lock` for the state machine's phase, so every event wakes them.

    Attributes:
        watchers: Called on the listener thread with each message, before the session acts on it.
    """

    def __init__(self, identity: Identity) -> None:
        super().__init__(identity)
        self.groups.on_poisoned = lambda poisoned: (
            None
        )  # a survivor's step continues, and must not be cut short
        self.watchers: list[Callable[[Any], None]] = []

    def _on_message(self, message: Any) -> None:
        for watcher in self.watchers:
            watcher(message)
        super()._on_message(message)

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
