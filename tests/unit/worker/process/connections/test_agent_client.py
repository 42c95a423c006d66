"""The agent client reconnects, resends messages that may have been lost, and gives up after the orphan
timeout.
"""

from __future__ import annotations

import dataclasses
import itertools
import queue
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from keepstep.core.events import RecoveryPlanned, Resumed, ScriptFailed, WorkerIdle
from keepstep.errors import ProtectionError
from keepstep.wire import codec
from keepstep.wire.messages import ExitReasonReceived, Fenced, Fetch, Fetched, Hello, ReplayLogStored, Welcome
from keepstep.wire.transport import framing
from keepstep.worker.process.connections import agent_client
from keepstep.worker.process.connections.agent_client import AgentClient, Identity

WAIT_S = 20.0


class FakeAgent:
    """Listens on a Unix socket, answers Hello with Welcome, and records the messages it receives."""

    def __init__(self, path: Path, *, orphan_timeout_s: float = 60.0, first: Any = None) -> None:
        self.messages_seen: queue.Queue[Any] = queue.Queue()
        self.first = first or Welcome(
            job="j", world_size=2, record_bytes=4096, orphan_timeout_s=orphan_timeout_s, advertise="127.0.0.1"
        )
        self.connections: list[socket.socket] = []
        path.unlink(missing_ok=True)
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(path))
        self._listener.listen()
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
                hello = self._next(connection)
                assert isinstance(hello, Hello)
                self.connections.append(connection)
                if hello.role == "pulse":  # a liveness socket carries no messages
                    continue
                self._received = connection
                framing.send_frame(connection, codec.encode(self.first))
                while (message := self._next(connection)) is not None:
                    self.messages_seen.put(message)
            except OSError:
                return

    def _next(self, connection: socket.socket) -> Any:
        frame = framing.recv_frame(connection)
        return None if frame is None else codec.decode(frame)

    def next(self) -> Any:
        return self.messages_seen.get(timeout=WAIT_S)

    def send(self, message: Any) -> None:
        framing.send_frame(self._received, codec.encode(message))

    def die(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for connection in self.connections:
            connection.shutdown(socket.SHUT_RDWR)
            connection.close()


class Worker:
    """An agent client and the messages it received."""

    def __init__(self, path: Path, completed_steps: Callable[[], int] = lambda: 0) -> None:
        self.messages: queue.Queue[Any] = queue.Queue()
        self.orphaned: queue.Queue[float] = queue.Queue()
        identity = Identity(
            socket_path=str(path), token="t", job="j", worker=3, node="n", slot=0, segment_path="", run_dir=""
        )
        self.link = AgentClient(identity, self.messages.put, self.orphaned.put, completed_steps)
        self.link.start()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "agent.sock"


def resumed(generation: int) -> Resumed:
    return Resumed(worker=3, generation=generation, step=5)


def test_reconnect_resends_latest_message_of_each_type_in_order(path: Path) -> None:
    agent = FakeAgent(path)
    link = Worker(path).link
    rejection = RecoveryPlanned(
        worker=3, generation=1, target=4, course="keep", reason="", connect_s=0.0, vote_s=0.0
    )
    replay_log = ReplayLogStored(worker=3, rank=0, data=b"j")
    sent = [WorkerIdle(worker=3, readiness="warm"), replay_log, resumed(0), rejection, resumed(1)]
    for message in sent:
        assert link.send(message)
    assert [agent.next() for _ in sent] == sent
    agent.die()
    agent = FakeAgent(path)
    assert [agent.next() for _ in range(4)] == [sent[0], replay_log, rejection, resumed(1)]
    agent.send(Fenced(reason="sent over the new connection"))
    agent.die()


def test_pending_fetch_is_resent_and_answered_once(path: Path) -> None:
    agent = FakeAgent(path)
    link = Worker(path).link
    answers: queue.Queue[Fetched] = queue.Queue()
    threading.Thread(
        target=lambda: answers.put(link.fetch("record", 1, lineage="", timeout_s=WAIT_S)), daemon=True
    ).start()
    asked = agent.next()
    assert isinstance(asked, Fetch)
    agent.die()
    agent = FakeAgent(path)
    assert agent.next() == asked
    for data in (b"first", b"second"):
        agent.send(Fetched(request=asked.request, data=data))
    assert answers.get(timeout=WAIT_S).data == b"first"
    agent.die()


def test_deliver_waits_for_acknowledgement_across_agent_restart(path: Path) -> None:
    agent = FakeAgent(path)
    worker = Worker(path)
    failed = ScriptFailed(worker=3, summary="ValueError", traceback="...")
    delivered = threading.Thread(target=lambda: worker.link.deliver(failed), daemon=True)
    delivered.start()
    assert agent.next() == failed
    agent.die()  # loses what it had read but not forwarded
    agent = FakeAgent(path)
    assert agent.next() == failed
    delivered.join(0.2)
    assert delivered.is_alive(), "no agent has acknowledged it yet"
    agent.send(ExitReasonReceived())
    delivered.join(WAIT_S)
    assert not delivered.is_alive()
    agent.die()


def test_orphan_timeout_fires_without_agent(path: Path) -> None:
    agent = FakeAgent(path, orphan_timeout_s=0.3)
    worker = Worker(path)
    agent.die()
    assert worker.orphaned.get(timeout=WAIT_S) == 0.3


@pytest.mark.parametrize("outlives_agent", [True, False])
def test_steps_postpone_the_orphan_timeout_unless_the_agent_was_embedded(
    path: Path, monkeypatch: pytest.MonkeyPatch, outlives_agent: bool
) -> None:
    monkeypatch.setattr(agent_client, "LAST_BACKOFF_S", 0.001)
    monkeypatch.setattr(agent_client.clock, "running_s", itertools.count().__next__)
    agent = FakeAgent(path, orphan_timeout_s=5)
    agent.first = dataclasses.replace(agent.first, outlives_agent=outlives_agent)
    steps = iter(range(20))
    worker = Worker(path, lambda: next(steps, 20))
    agent.die()
    assert worker.orphaned.get(timeout=WAIT_S) == 5
    assert (not list(steps)) == outlives_agent


def test_rejected_reconnect_is_passed_to_session(path: Path) -> None:
    agent = FakeAgent(path)
    worker = Worker(path)
    agent.die()
    agent = FakeAgent(path, first=Fenced(reason="no such worker"))
    assert worker.messages.get(timeout=WAIT_S) == Fenced(reason="no such worker")
    agent.die()


def test_unreachable_agent_at_startup_raises_protection_error(path: Path) -> None:
    with pytest.raises(ProtectionError, match="cannot be reached"):
        Worker(path)
