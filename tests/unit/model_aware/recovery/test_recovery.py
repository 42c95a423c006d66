"""A newer generation may be announced while a recovery is still connecting the previous one."""

from __future__ import annotations

import socket
import threading
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from keepstep.core.types import Generation, Lineage, Vote
from keepstep.core.worker.events import (
    AbortGroups,
    Connected,
    CopyCompleted,
    CopyStarted,
    Interrupted,
    VotesCounted,
    WorkerAction,
    WorkerMachineEvent,
)
from keepstep.core.worker.machine import WorkerMachine
from keepstep.core.worker.recovery_plan import count_votes
from keepstep.errors import UsageError
from keepstep.model_aware.recovery import recovery
from keepstep.worker.groups.store import StoreAborted
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.recovery import recovery_steps
from keepstep.worker.session.session import Session

OLDER, NEWER = (Generation(number=number, ranks=(0, 1)) for number in (4, 5))


@pytest.fixture(autouse=True)
def no_log_thread(monkeypatch):
    monkeypatch.setattr("keepstep.worker.process.output.write_in_background", Mock())


class SupersededSession:
    """A fake session that connects for OLDER. `during_dial()` runs once the store's socket is registered."""

    def __init__(self, during_dial: Callable[[], None] = lambda: None) -> None:
        self.worker = 1
        self.machine = WorkerMachine(self.worker)
        self.announce(OLDER)
        self.lock = threading.RLock()
        self.store: Any = None
        self.local_barrier = None
        self.checkpoints = Mock(abandoned_generation=-1)
        self.retired_stores: list[Any] = []
        self.segment, self.groups, self.copying, self.abort = Mock(), Mock(), threading.Event(), Mock()

        def dial(own: Callable[[socket.socket], None]) -> socket.socket:
            with socket.socket() as sock:
                own(sock)
                during_dial()
                return sock

        self.directory = SimpleNamespace(dial_store=lambda generation: dial)

    def announce(self, generation: Generation) -> None:
        self.machine.step(Interrupted(generation=generation))

    @property
    def generation_number(self) -> int:
        assert self.machine.generation is not None
        return self.machine.generation.number

    _is_abandoned = Session._is_abandoned

    def is_current(self, generation: Generation) -> bool:
        return Session.is_current(self, generation)  # type: ignore[arg-type]


def test_store_of_superseded_generation_is_aborted_on_creation() -> None:
    session: Any = SupersededSession()
    session.announce(NEWER)  # while the old groups are being released, so nothing of OLDER exists to abort
    with pytest.raises(StoreAborted):
        recovery_steps.open_fabric(session, OLDER)


def test_emergency_save_abandons_the_recovery_until_a_newer_one_begins() -> None:
    session: Any = SupersededSession()
    session.checkpoints.abandoned_generation = OLDER.number
    with pytest.raises(StoreAborted):
        recovery_steps.open_fabric(session, OLDER)

    session.released = False
    session.todo = deque(["connect"])
    session.checkpoints.serve_emergency_save.side_effect = lambda: next(rounds)
    rounds = (session.announce(generation) for generation in (OLDER, NEWER))
    assert Session.next_action(session) == "connect" and session.generation_number == NEWER.number


def test_fabric_of_superseded_generation_is_aborted_on_creation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(recovery_steps, "make_fabric", Mock())
    session: Any = SupersededSession(lambda: session.announce(NEWER))
    recovery_steps.open_fabric(session, OLDER)
    session.abort.assert_called_once()

    baseline: Any = SupersededSession()
    recovery_steps.open_fabric(baseline, OLDER)
    baseline.abort.assert_not_called()


class ReceivingSession(SupersededSession):
    """The same session, with a recovery plan to copy worker 0's state."""

    def __init__(self) -> None:
        self.fabric = None
        super().__init__()
        self.todo: deque[WorkerAction] = deque()
        self.machine.shard = "s"
        self.dispatch(Connected(generation=OLDER.number))
        held = Vote(worker=0, rank=0, shard="s", held_shard="s", step=3, lineage=Lineage("a" * 32, 3))
        empty = Vote(worker=1, rank=1, shard="s", held_shard=None, step=None, lineage=None)
        self.todo.clear()
        self.dispatch(VotesCounted(generation=OLDER.number, tally=count_votes((held, empty))))

    def dispatch(self, event: WorkerMachineEvent) -> None:
        self.todo += [action for action in self.machine.step(event) if not isinstance(action, AbortGroups)]

    def next_action(self) -> WorkerAction:
        assert self.todo, "recovery would block forever"
        return self.todo.popleft()


def test_generation_announced_between_copy_and_its_report_is_joined(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The source dies after sending everything, so the store is aborted when the target already has the
    state.
    """
    session: Any = ReceivingSession()
    entered: list[Generation] = []

    def receive(action: object) -> Any:
        for event in (CopyStarted(), CopyCompleted(), Interrupted(generation=NEWER)):
            session.dispatch(event)
        raise StoreAborted("the store was aborted")

    def connect(self: object, generation: Generation) -> None:
        entered.append(generation)
        raise UsageError("that is all of this test")

    monkeypatch.setattr(recovery.Recovery, "_connect", connect)
    with pytest.raises(UsageError):
        recovery.Recovery(
            session,
            receive,
            Mock(),
            progress=LoopProgress(),
            faults=Mock(),
            migration_source=Mock(),
            rebuilding=Mock(),
        ).run()
    assert entered == [NEWER]
