"""`LoneSession`: a real session of transparent mode, without an agent or a second thread."""

from __future__ import annotations

import threading
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from keepstep.transparent.session import TransparentSession
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.messages import Welcome
from keepstep.worker.process.connections.agent_client import Identity


class Exited(BaseException):
    """The worker would have exited with the status `args[0]`."""


class _ScriptedCondition(threading.Condition):
    def __init__(self, mutex, while_waiting) -> None:
        super().__init__(mutex)
        self._while_waiting = while_waiting

    def wait(self, timeout=None) -> bool:
        assert self._while_waiting, "this thread would wait forever"
        self._while_waiting.pop(0)()
        return True


class LoneSession(TransparentSession):
    """The session of worker 1 in a job of two ranks.

    Attributes:
        while_waiting: What the other threads do. Each wait on `lock` takes and calls one function.
    """

    def __init__(self, folder: Path, **settings) -> None:
        self._welcome = Welcome(
            job="job", world_size=2, orphan_timeout_s=60.0, advertise="127.0.0.1", **settings
        )
        self._sent = []
        path = str(folder / "segment")
        WorkerSegment.create(path, 1, record_bytes=1).close()
        identity = Identity(
            socket_path="",
            token="token",
            job="job",
            worker=1,
            node="n0",
            slot=1,
            segment_path=path,
            run_dir=str(folder),
        )
        with mock.patch("atexit.register"):
            super().__init__(identity)
        self.while_waiting = []
        self.lock = _ScriptedCondition(self._mutex, self.while_waiting)

    def _connect_to_agent(self):
        return SimpleNamespace(welcome=self._welcome, send=self._sent.append, deliver=self._sent.append)

    def exit_now(self, status: int):
        raise Exited(status)

    def receive(self, message) -> None:
        """Handle a message from the agent."""
        self._on_message(message)

    def sent(self, *kinds: type) -> list:
        """Return the events of these kinds that the agent has got."""
        return [event for event in self._sent if isinstance(event, kinds)]
