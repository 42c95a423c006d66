"""Test harness: a real controller with a scripted state machine, and fake agents."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

from websockets.asyncio.client import ClientConnection, connect

from keepstep.controller.api.app import build_app
from keepstep.controller.api.server import Server, bind
from keepstep.controller.controller import Controller
from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.ledger.store import Ledger
from keepstep.wire.codec import decode
from keepstep.wire.messages import PROTOCOL_VERSION, AgentHello, AgentWelcome, JobSpec
from tests.support.proofs import send_hello

TOKEN = "the-token-of-this-job"
SPEC = JobSpec(job="j", script="s.py", args=("a",), world_size=2)
DEADLINE_S = 20


class ScriptedMachine:
    """Returns scripted actions by event type, and records the events."""

    def __init__(
        self, answers: dict[type, Sequence[act.Action] | Callable[[Any], Sequence[act.Action]]]
    ) -> None:
        self.answers = answers
        self.received: list[evt.Event] = []
        self.deadline_s: float | None = None
        self.nodes_away: frozenset[str] = frozenset()

    def step(self, event: evt.Event, now_s: float) -> list[act.Action]:
        self.received.append(event)
        answer = self.answers.get(type(event), ())
        return list(answer(event) if callable(answer) else answer)

    def is_cut_short(self) -> bool:
        return False

    def next_deadline_s(self, now_s: float) -> float | None:
        return self.deadline_s

    def away(self) -> frozenset[str]:
        return self.nodes_away

    def snapshot(self, most: int | None = None) -> dict[str, Any]:
        return JobMachine(JobConfig(world_size=2, job="j")).snapshot(most)


class Job:
    """A running controller with its ledger, server and log."""

    def __init__(self, folder: Path, machine: ScriptedMachine, **options: Any) -> None:
        self.machine = machine
        self.logs: list[tuple[str, str]] = []
        self.ledger = Ledger(folder / "ledger.sqlite")
        self.controller = Controller(
            machine=machine,
            spec=SPEC,
            token=TOKEN,
            ledger=self.ledger,
            log_line=lambda text, level: self.logs.append((text, level)),
            **options,
        )
        self.server = Server(build_app(self.controller), bind("127.0.0.1", 0))

    @property
    def websocket_url(self) -> str:
        return self.server.url.replace("http", "ws", 1) + "/agent"

    async def request(
        self, method: str, path: str, token: str | None = TOKEN, body: bytes | None = None
    ) -> tuple[int, Any]:
        def ask() -> tuple[int, Any]:
            connection = http.client.HTTPConnection(
                self.server.url.removeprefix("http://"), timeout=DEADLINE_S
            )
            headers = {} if token is None else {"Authorization": f"Bearer {token}"}
            with contextlib.closing(connection):
                connection.request(method, path, body=body, headers=headers)
                answer = connection.getresponse()
                return answer.status, json.loads(answer.read())

        return await asyncio.to_thread(ask)


HELLO = AgentHello(version=PROTOCOL_VERSION, node="n", slots=3, pid=1, advertise="127.0.0.1")
END = (act.EndJob(exit_code=5, reason="over"),)


@contextlib.asynccontextmanager
async def agent(job: Job, hello: AgentHello = HELLO) -> AsyncIterator[ClientConnection]:
    async with connect(job.websocket_url, proxy=None) as socket:
        await send_hello(socket, hello, TOKEN)
        assert isinstance(decode(await socket.recv(decode=False)), AgentWelcome)
        yield socket


async def receive(socket: ClientConnection) -> Any:
    async with asyncio.timeout(DEADLINE_S):
        return decode(await socket.recv(decode=False))


def run_scenario(
    folder: Path,
    machine: ScriptedMachine,
    scenario: Callable[[Job, asyncio.Task[int]], Awaitable[None]],
    **options: Any,
) -> tuple[Job, int]:
    """Run a controller concurrently with a scenario, and return when the controller exits."""

    async def main() -> tuple[Job, int]:
        job = Job(folder, machine, **options)
        job.server.start()
        running = asyncio.create_task(job.controller.run())
        try:
            async with asyncio.timeout(DEADLINE_S * 2):
                await scenario(job, running)
                return job, await running
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
            await job.server.stop()
            job.ledger.close()

    return asyncio.run(main())
