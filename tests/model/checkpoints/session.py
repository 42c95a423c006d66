"""Stands in for the session and the rescuer that `CheckpointControl` calls."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

from keepstep.core.worker.machine import WorkerMachine


class BlockedError(Exception):
    """The training thread would wait here. The model calls the method again later."""


class Session(AbstractContextManager):
    """Records the effects of one call. It is also its own lock and shared-memory segment."""

    is_past_barriers = False

    def __init__(self, machine: WorkerMachine) -> None:
        self.machine = machine
        self.lock = self.segment = self
        self.rescued: list[tuple[str, int]] = []

    def wait_for(self, condition: Callable[[], bool], timeout_s: float) -> None:
        if not condition():
            raise BlockedError

    def position(self, missing: tuple[int, ...]) -> tuple[int, str] | None:
        machine = self.machine
        return (machine.step_count, machine.lineage.digest) if machine.has_state else None

    def save(self, name: str, rank: int) -> int:
        self.rescued.append((name, rank))
        return 0

    def _ignore(self, *args: object) -> None:
        pass

    __exit__ = notify_all = enter = abort = _ignore
