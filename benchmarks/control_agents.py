"""Simulated agents for control.py: they speak the real protocol over real sockets, and have no workers.

Run as a program it is the crowd: most of the agents, in a process of their own, so that the stopwatch of control.py
does not wait for its turn among thousands of them.

Each answers for its workers as a healthy node would: parked at once, on with a new generation at once. It says
something as often as the controller asks it to (1 Hz in a fleet of 2,000): its workers' progress, how long they
computed, and how the sensors of eight GPUs and their host stand, each when the real agent would; else that it is there.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import math
import os
import random
import sys
import time
from typing import Any

from control_readings import evidence, sensors
from websockets.asyncio.client import ClientConnection, connect

from keepstep.agent.control.client import ping_s
from keepstep.agent.watchdog.health import REPEATED_ONCE_IN
from keepstep.agent.watchdog.sampler import TIMED_ONCE_IN
from keepstep.agent.workers import limits
from keepstep.core.actions import Announce, KillWorker, Probe, StandBy, StartWorker
from keepstep.core.events import (
    ComputeTimed,
    HealthSeen,
    NodeProgressed,
    ProbeAnswered,
    RecoveryPlanned,
    Resumed,
    WorkerExited,
    WorkerIdle,
)
from keepstep.core.job.batching import joined
from keepstep.core.types import Generation
from keepstep.wire.codec import decode, encode
from keepstep.wire.deltas import changed
from keepstep.wire.framing import MAX_FRAME_BYTES
from keepstep.wire.messages import (
    PROTOCOL_VERSION,
    AgentHello,
    AgentWelcome,
    AnnounceChange,
    Answer,
    Ask,
)

SETUP_STEPS = 2


class Fleet:
    """The simulated agents of one process, and when they heard of the newest generation."""

    def __init__(self, url: str, token: str) -> None:
        self.url = url
        self.token = token
        self.agents: list[SimulatedAgent] = []
        self.newest: Announce | None = None
        self.places: dict[int, int] = {}  # worker -> rank, in the newest generation
        self.step = SETUP_STEPS  # committed steps of every rank: whoever owns the fleet counts them
        self.target = 0  # the step that the newest generation goes on with
        self.heard = 0
        self.first_heard_s = self.all_heard_s = 0.0
        self.all_heard = asyncio.Event()
        self.failures: list[str] = []
        self.peer = ""  # where these agents could be reached: the controller looks whether somebody listens

    async def start(self, nodes: range, slots: int, at_once: int = 50) -> None:
        """Connect an agent for each of the nodes; returns when all were welcomed."""
        gate = asyncio.Semaphore(at_once)
        listener = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
        self.peer = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"

        async def one(agent: SimulatedAgent) -> None:
            async with gate:
                await agent.open()

        self.agents = [SimulatedAgent(self, f"node{number}", slots) for number in nodes]
        await asyncio.gather(*(one(agent) for agent in self.agents))

    def announced(self, news: Announce | AnnounceChange) -> Announce:
        """One agent has heard of a generation: in full. The fleet works a change out once for all of it."""
        number = news.number if isinstance(news, AnnounceChange) else news.generation.number
        if self.newest is None or number > self.newest.generation.number:
            self.first_heard_s = time.monotonic()
            self.newest = changed(self.newest, news) if isinstance(news, AnnounceChange) else news
            generation = self.newest.generation
            self.places = {worker: rank for rank, worker in enumerate(generation.ranks)}
            self.places.update(generation.donors)
            self.heard = 0
            self.target = self.step
            self.all_heard.clear()
        if number == self.newest.generation.number:
            self.heard += 1
            if self.heard == len(self.agents):
                self.all_heard_s = time.monotonic()
                self.all_heard.set()
        return self.newest

    async def heard_by_all(self, timeout_s: float | None) -> None:
        """Wait until every agent has heard of the newest generation. Raises RuntimeError, TimeoutError."""
        async with asyncio.timeout(timeout_s):
            await self.all_heard.wait()
        if self.failures:
            raise RuntimeError(f"{len(self.failures)} agents failed; the first: {self.failures[0]}")

    async def close(self) -> None:
        await asyncio.gather(*(agent.close() for agent in self.agents))


class SimulatedAgent:
    """One node. `living`: worker -> slot."""

    def __init__(self, fleet: Fleet, node: str, slots: int) -> None:
        self.node = node
        self.living: dict[int, int] = {}
        self._fleet = fleet
        self._slots = slots
        self._pace: AgentWelcome  # as it was told last
        self._socket: ClientConnection | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def open(self) -> None:
        """Connect and be welcomed; from then on it lives by itself."""
        fleet = self._fleet
        self._socket = await connect(
            fleet.url,
            proxy=None,
            compression=None,
            max_size=MAX_FRAME_BYTES,
            ping_interval=None,
            open_timeout=60,
        )
        hello = AgentHello(
            version=PROTOCOL_VERSION,
            token=fleet.token,
            node=self.node,
            slots=self._slots,
            pid=1,
            advertise="127.0.0.1",
            peer=fleet.peer,
        )
        await self._socket.send(encode(hello))
        welcome = decode(_bytes(await self._socket.recv()))
        assert isinstance(welcome, AgentWelcome)
        self._pace = welcome
        doing = (self._listen(), self._beat(), self._ask_for_answers(), self._read_sensors())
        self._tasks = [asyncio.create_task(one) for one in doing]
        for task in self._tasks:
            task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            self._fleet.failures.append(
                f"{self.node}: {task.exception() or 'the controller closed the connection'}"
            )
            self._fleet.all_heard.set()  # whoever waits looks at the failures

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._socket is not None:
            await self._socket.close()

    async def lose_worker(self, worker: int) -> None:
        """A worker's process ended by SIGKILL."""
        del self.living[worker]
        await self._send(
            WorkerExited(worker=worker, status=-9, step=self._fleet.step, published=self._fleet.step)
        )

    async def _listen(self) -> None:
        assert self._socket is not None
        async for data in self._socket:
            message = _decoded(_bytes(data))
            match message:
                case AgentWelcome():  # there are more agents now: speak less often
                    self._pace = message
                case StartWorker():
                    self.living[message.worker] = message.slot
                    await self._send(WorkerIdle(worker=message.worker, readiness="warm"))
                case Ask():  # an incident's evidence
                    if message.request:
                        told = evidence(self.node, self.living, self._fleet.places, self._fleet.step)
                        await self._send(Answer(request=message.request, ok=True, data=told))
                case Probe():
                    answer = ProbeAnswered(node=message.node, by=self.node, outcome="reached")
                    await self._send(answer)
                case StandBy():
                    await self._send(WorkerIdle(worker=message.worker, readiness="hot"))
                case KillWorker():
                    if self.living.pop(message.worker, None) is not None:
                        await self._send(WorkerExited(worker=message.worker, status=-9))
                case Announce() | AnnounceChange():
                    await self._go_on(self._fleet.announced(message))

    async def _go_on(self, announce: Announce) -> None:
        """What the members of this node report of a new generation."""
        number, step = announce.generation.number, self._fleet.target
        members = [worker for worker in self.living if worker in self._fleet.places]
        if announce.generation.fresh:
            steps = dict.fromkeys(members, SETUP_STEPS + 1)
            await self._send(
                NodeProgressed(node=self.node, generation=number, published=SETUP_STEPS, steps=steps)
            )
        elif members:
            verdicts = [
                RecoveryPlanned(
                    worker=worker,
                    generation=number,
                    target=step,
                    course="keep",
                    reason="simulated",
                    connect_s=0.01,
                    vote_s=0.01,
                )
                for worker in members
            ]
            resumed = [Resumed(worker=worker, generation=number, step=step + 1) for worker in members]
            await self._send(joined(self.node, verdicts))
            await self._send(joined(self.node, resumed))

    async def _beat(self) -> None:
        fleet = self._fleet
        await asyncio.sleep(random.random() * self._pace.heartbeat_s)
        due_s = math.inf
        reports = random.randrange(TIMED_ONCE_IN)
        while True:
            if due_s == math.inf and fleet.newest is not None:  # from here on, and not all together
                due_s = time.monotonic() + random.random() * self._pace.progress_s
            if fleet.newest is None or time.monotonic() < due_s:
                assert self._socket is not None
                with contextlib.suppress(ConnectionError):
                    await self._socket.pong()
            else:
                due_s = time.monotonic() + self._pace.progress_s
                reports += 1
                await self._report(fleet.newest.generation, timed=reports % TIMED_ONCE_IN == 0)
            await asyncio.sleep(self._pace.heartbeat_s)

    async def _ask_for_answers(self) -> None:
        assert self._socket is not None
        while True:
            await asyncio.sleep(random.uniform(0.5, 1.5) * ping_s(self._pace.progress_s))
            with contextlib.suppress(ConnectionError):
                await (await self._socket.ping())

    async def _read_sensors(self) -> None:
        """None says anything new: all of it is repeated now and then."""
        readings = tuple(sensors(self.node))
        await asyncio.sleep(random.random() * REPEATED_ONCE_IN * self._pace.progress_s)
        while True:
            await self._send(HealthSeen(node=self.node, signals=readings))
            await asyncio.sleep(REPEATED_ONCE_IN * self._pace.progress_s)

    async def _report(self, generation: Generation, *, timed: bool) -> None:
        """How far the workers are; `timed`: and how long they computed."""
        step = self._fleet.step
        steps = dict.fromkeys(self.living, step)
        await self._send(
            NodeProgressed(node=self.node, generation=generation.number, published=step, steps=steps)
        )
        if timed:
            times = [
                ComputeTimed(rank=rank, slot=slot, steps=step, window=100, compute_s=0.8, scatter_s=0.01)
                for slot, worker in enumerate(self.living)
                if (rank := self._fleet.places.get(worker)) is not None
            ]
            await self._send(HealthSeen(node=self.node, timed=tuple(times)))

    async def _send(self, message: Any) -> None:
        assert self._socket is not None
        with contextlib.suppress(ConnectionError):
            await self._socket.send(encode(message))


@functools.lru_cache(maxsize=8)
def _decoded(data: bytes) -> Any:
    """What 2,000 machines would each decode for themselves, this one process does once."""
    return decode(data)


def _bytes(data: str | bytes) -> bytes:
    return data.encode() if isinstance(data, str) else data


# ---- the crowd ----------------------------------------------------------------------------------------


async def crowd() -> None:
    """Live as the first line of stdin says; each line that follows is the number of committed steps.

    Writes a line for each of these, and for each generation that all have heard of: its number, and when (seconds,
    monotonic clock).
    """
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    told = json.loads(await lines.readline())
    limits.raise_open_files()
    fleet = Fleet(told["url"], told["token"])

    async def follow() -> None:
        while line := await lines.readline():
            fleet.step = int(line)
            print("step", fleet.step, time.monotonic(), flush=True)

    following = asyncio.create_task(follow())
    await fleet.start(range(told["first"], told["last"]), told["slots"])
    while not following.done():  # until the stopwatch's process closes the pipe
        heard = asyncio.create_task(fleet.heard_by_all(None))
        await asyncio.wait((heard, following), return_when=asyncio.FIRST_COMPLETED)
        if heard.done():
            heard.result()
            fleet.all_heard.clear()
            assert fleet.newest is not None
            print("generation", fleet.newest.generation.number, fleet.all_heard_s, flush=True)
    os._exit(0)  # thousands of farewells tell nobody anything


if __name__ == "__main__":
    asyncio.run(crowd())
