"""The session of a worker in transparent mode."""

from __future__ import annotations

import atexit
import os
import threading
import time
from collections.abc import Callable
from typing import Any

from keepstep.core.worker.events import SafePointReached, WorkerAction, WorkerMachineEvent
from keepstep.core.worker.phase import WorkerPhase
from keepstep.transparent import sandbox
from keepstep.worker.process.connections.agent_client import Identity
from keepstep.worker.session.session import Session

EXIT_WAIT_S = 5.0
_POLL_S = 0.01


def await_background_threads() -> None:
    """Wait until all threads but the script's are asleep, for at most EXIT_WAIT_S.

    Once the interpreter is finalizing, it kills a daemon thread that takes the GIL. If that thread is inside PyTorch,
    for example to free a tensor, the process aborts with "terminate called without an active exception".
    """
    scripts = {thread.native_id for thread in threading.enumerate() if not _is_background(thread)}
    scripts.add(threading.get_native_id())
    deadline_s = time.monotonic() + EXIT_WAIT_S
    while time.monotonic() < deadline_s:
        time.sleep(_POLL_S)  # a thread that waits for the GIL seems to be asleep
        if not any(_is_running(task) for task in os.listdir("/proc/self/task") if int(task) not in scripts):
            return


def _is_background(thread: threading.Thread) -> bool:
    return thread.name.startswith("keepstep-") or isinstance(thread, threading._DummyThread)


def _is_running(task: str) -> bool:
    try:
        with open(f"/proc/self/task/{task}/stat", "rb") as file:
            return file.read().rpartition(b") ")[2][:1] in (b"R", b"D")
    except OSError:  # it has exited
        return False


class TransparentSession(Session):
    """A session whose recoveries run beside the training thread, which never has to reach a safe point.

    Threads wait on `lock` for the state machine's phase, so every event wakes them.

    Attributes:
        watchers: Called on the listener thread with each message, before the session acts on it.
    """

    def __init__(self, identity: Identity) -> None:
        super().__init__(identity)
        atexit.register(await_background_threads)  # runs after the exit hooks, which wake some of them
        self.checks.logs_disabling = False
        self.watchers: list[Callable[[Any], None]] = []

    def _on_message(self, message: Any) -> None:
        for watcher in self.watchers:
            watcher(message)
        super()._on_message(message)

    def dispatch(self, event: WorkerMachineEvent) -> list[WorkerAction]:
        """Pass `event` to the state machine, and start any recovery that it calls for."""
        with self.lock:
            actions = super().dispatch(event)
            if self.machine.phase is WorkerPhase.ABORTING:
                super().dispatch(SafePointReached())
            if self.machine.phase not in (WorkerPhase.IN_BARRIER, WorkerPhase.UPDATE):
                self.lock.notify_all()
        return actions

    def unsupported(self, reason: str) -> None:
        """Turn protection off. An unmodified script is never rejected."""
        if not self.checks.disabled:
            self.disable_protection(reason)

    def exit_if_sandbox_is_damaged(self) -> None:
        """Have a warm-up repeated after a cleanup. Even without an error, it may have missed an optional file."""
        if sandbox.is_damaged():
            super().exit_if_storage_failed(FileNotFoundError("something has removed its temporary files"))

    def exit_if_storage_failed(self, error: BaseException) -> None:
        """Also blame a damaged sandbox, which can cause any error."""
        self.exit_if_sandbox_is_damaged()
        super().exit_if_storage_failed(error)
