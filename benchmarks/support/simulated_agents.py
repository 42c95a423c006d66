"""Simulated agents for control.py. They use the real protocol over real sockets, but have no workers.

Run as a script, this module hosts most of the agents in a separate process, so that they do not delay the
timings in control.py.

Each agent behaves like a healthy node whose workers become idle and resume instantly. It sends at the rate
that the controller requests (1 Hz with 2,000 agents): progress, compute times and sensor readings for eight
GPUs and the host, on the real agent's schedule, and otherwise a heartbeat.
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
from pathlib import Path
from typing import Any

from websockets.asyncio.client import ClientConnection, connect

sys.path.append(str(Path(__file__).resolve().parents[2]))  # the repository root

from benchmarks.support.simulated_readings import diagnostics, sensors
from keepstep.agent.control.client import challenge_of, ping_s
from keepstep.agent.health import REPEAT_EVERY_REPORTS
from keepstep.agent.watchdog.sampler import TIMINGS_EVERY_REPORTS
from keepstep.agent.workers import limits
from keepstep.core.actions import Announce, KillWorker, Probe, StandBy, StartWorker
from keepstep.core.directories import TRY_DIRECTORIES
from keepstep.core.events import (
    ComputeTimed,
    HealthSeen,
    ModeChosen,
    NodeProgressed,
    ProbeAnswered,
    RecoveryPlanned,
    Resumed,
    WorkerExited,
    WorkerIdle,
)
from keepstep.core.job.batching import merge_events
from keepstep.core.types import Generation
from keepstep.wire.codec import decode, encode
from keepstep.wire.deltas import apply_change
from keepstep.wire.messages import (
    PROTOCOL_VERSION,
    AgentHello,
    AgentWelcome,
    AnnounceChange,
    Answer,
    Ask,
)
from keepstep.wire.transport.auth import AGENT, prove
from keepstep.wire.transport.framing import MAX_FRAME_BYTES

SETUP_STEPS = 2


class Fleet:
    """The simulated agents of one process, and the times at which they received the newest generation."""

    def __init__(self, url: str, token: str) -> None:
        self.url = url
        self.token = token
        self.agents: list[SimulatedAgent] = []
        self.newest: Announce | None = None
        self.rank_by_worker: dict[int, int] = {}  # worker -> rank, in the newest generation
        self.step = SETUP_STEPS  # committed steps of every rank; advanced by the caller
        self.target = 0  # the step at which the newest generation resumes
        self.received = 0
        self.first_received_s = self.all_received_s = 0.0
        self.all_received = asyncio.Event()
        self.failures: list[str] = []
        self.peer = ""  # advertised peer address; the controller probes it

    async def start(self, nodes: range, slots: int, at_once: int = 50) -> None:
        """Connect one agent per node and wait until the controller has accepted all of them."""
        limit = asyncio.Semaphore(at_once)
        listener = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
        self.peer = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"

        async def one(agent: SimulatedAgent) -> None:
            async with limit:
                await agent.open()

        self.agents = [SimulatedAgent(self, f"node{number}", slots) for number in nodes]
        await asyncio.gather(*(one(agent) for agent in self.agents))

    def announced(self, update: Announce | AnnounceChange) -> Announce:
        """Count one agent's receipt of a generation and return the full announcement.

        An incremental announcement is expanded only once for the whole fleet.
        """
        number = update.number if isinstance(update, AnnounceChange) else update.generation.number
        if self.newest is None or number > self.newest.generation.number:
            self.first_received_s = time.monotonic()
            self.newest = apply_change(self.newest, update) if isinstance(update, AnnounceChange) else update
            generation = self.newest.generation
            self.rank_by_worker = {worker: rank for rank, worker in enumerate(generation.ranks)}
            self.rank_by_worker.update(generation.donors)
            self.received = 0
            self.target = self.step
            self.all_received.clear()
        if number == self.newest.generation.number:
            self.received += 1
            if self.received == len(self.agents):
                self.all_received_s = time.monotonic()
                self.all_received.set()
        return self.newest

    async def wait_received(self, timeout_s: float | None) -> None:
        """Wait until every agent has received the newest generation. Raises RuntimeError or TimeoutError."""
        async with asyncio.timeout(timeout_s):
            await self.all_received.wait()
        if self.failures:
            raise RuntimeError(f"{len(self.failures)} agents failed; the first: {self.failures[0]}")

    async def close(self) -> None:
        await asyncio.gather(*(agent.close() for agent in self.agents))


class SimulatedAgent:
    """One simulated node. `live_workers` maps each live worker to its slot."""

    def __init__(self, fleet: Fleet, node: str, slots: int) -> None:
        self.node = node
        self.live_workers: dict[int, int] = {}
        self._fleet = fleet
        self._slots = slots
        self._pace: AgentWelcome  # latest reporting intervals from the controller
        self._socket: ClientConnection | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def open(self) -> None:
        """Connect, complete the handshake and start the background tasks."""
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
            proof=prove(fleet.token, challenge_of(self._socket), AGENT),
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
        loops = (self._listen(), self._heartbeat(), self._ping(), self._read_sensors())
        self._tasks = [asyncio.create_task(one) for one in loops]
        for task in self._tasks:
            task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            self._fleet.failures.append(
                f"{self.node}: {task.exception() or 'the controller closed the connection'}"
            )
            self._fleet.all_received.set()  # wake the waiter, which checks `failures`

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._socket is not None:
            await self._socket.close()

    async def lose_worker(self, worker: int) -> None:
        """Report that a worker was killed by SIGKILL."""
        del self.live_workers[worker]
        await self._send(
            WorkerExited(worker=worker, status=-9, step=self._fleet.step, published=self._fleet.step)
        )

    async def _listen(self) -> None:
        assert self._socket is not None
        async for data in self._socket:
            message = _decoded(_bytes(data))
            match message:
                case AgentWelcome():  # the fleet grew, so report less often
                    self._pace = message
                case StartWorker():
                    self.live_workers[message.worker] = message.slot
                    await self._send(ModeChosen(worker=message.worker, mode="model-aware"))
                    await self._send(WorkerIdle(worker=message.worker, readiness="warm"))
                case Ask() if message.what == TRY_DIRECTORIES:
                    await self._send(Answer(request=message.request, ok=True, data=b"{}"))
                case Ask():  # diagnostics for an incident
                    if message.request:
                        payload = diagnostics(
                            self.node, self.live_workers, self._fleet.rank_by_worker, self._fleet.step
                        )
                        await self._send(Answer(request=message.request, ok=True, data=payload))
                case Probe():
                    answer = ProbeAnswered(node=message.node, by=self.node, outcome="reached")
                    await self._send(answer)
                case StandBy():
                    await self._send(WorkerIdle(worker=message.worker, readiness="hot"))
                case KillWorker():
                    if self.live_workers.pop(message.worker, None) is not None:
                        await self._send(WorkerExited(worker=message.worker, status=-9))
                case Announce() | AnnounceChange():
                    await self._resume(self._fleet.announced(message))

    async def _resume(self, announce: Announce) -> None:
        """Report that this node's ranks have resumed in a new generation."""
        number, step = announce.generation.number, self._fleet.target
        members = [worker for worker in self.live_workers if worker in self._fleet.rank_by_worker]
        if announce.generation.fresh:
            steps = dict.fromkeys(members, SETUP_STEPS + 1)
            await self._send(
                NodeProgressed(node=self.node, generation=number, published=SETUP_STEPS, steps=steps)
            )
        elif members:
            plans = [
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
            await self._send(merge_events(self.node, plans))
            await self._send(merge_events(self.node, resumed))

    async def _heartbeat(self) -> None:
        fleet = self._fleet
        await asyncio.sleep(random.random() * self._pace.heartbeat_s)
        due_s = math.inf
        reports = random.randrange(TIMINGS_EVERY_REPORTS)
        while True:
            if due_s == math.inf and fleet.newest is not None:  # stagger the first progress reports
                due_s = time.monotonic() + random.random() * self._pace.progress_s
            if fleet.newest is None or time.monotonic() < due_s:
                assert self._socket is not None
                with contextlib.suppress(ConnectionError):
                    await self._socket.send(b"")
            else:
                due_s = time.monotonic() + self._pace.progress_s
                reports += 1
                await self._report(fleet.newest.generation, timed=reports % TIMINGS_EVERY_REPORTS == 0)
            await asyncio.sleep(self._pace.heartbeat_s)

    async def _ping(self) -> None:
        assert self._socket is not None
        while True:
            await asyncio.sleep(random.uniform(0.5, 1.5) * ping_s(self._pace.progress_s))
            with contextlib.suppress(ConnectionError):
                await (await self._socket.ping())

    async def _read_sensors(self) -> None:
        """Resend the unchanged sensor readings periodically."""
        readings = tuple(sensors(self.node))
        await asyncio.sleep(random.random() * REPEAT_EVERY_REPORTS * self._pace.progress_s)
        while True:
            await self._send(HealthSeen(node=self.node, signals=readings))
            await asyncio.sleep(REPEAT_EVERY_REPORTS * self._pace.progress_s)

    async def _report(self, generation: Generation, *, timed: bool) -> None:
        """Report the workers' progress, and their compute times if `timed`."""
        step = self._fleet.step
        steps = dict.fromkeys(self.live_workers, step)
        await self._send(
            NodeProgressed(node=self.node, generation=generation.number, published=step, steps=steps)
        )
        if timed:
            times = [
                ComputeTimed(rank=rank, slot=slot, steps=step, window=100, compute_s=0.8, scatter_s=0.01)
                for slot, worker in enumerate(self.live_workers)
                if (rank := self._fleet.rank_by_worker.get(worker)) is not None
            ]
            await self._send(HealthSeen(node=self.node, timed=tuple(times)))

    async def _send(self, message: Any) -> None:
        assert self._socket is not None
        with contextlib.suppress(ConnectionError):
            await self._socket.send(encode(message))


@functools.lru_cache(maxsize=8)
def _decoded(data: bytes) -> Any:
    """Decode a broadcast once, instead of once per simulated agent."""
    return decode(data)


def _bytes(data: str | bytes) -> bytes:
    return data.encode() if isinstance(data, str) else data


# ---- subprocess entry point ----


async def serve() -> None:
    """Run the agents described by the first line of stdin. Each later line is the number of committed steps.

    For each step count, and each generation that all agents have received, print its number and the monotonic
    time in seconds.
    """
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    payload = json.loads(await lines.readline())
    limits.raise_open_files()
    fleet = Fleet(payload["url"], payload["token"])

    async def follow() -> None:
        while line := await lines.readline():
            fleet.step = int(line)
            print("step", fleet.step, time.monotonic(), flush=True)

    following = asyncio.create_task(follow())
    await fleet.start(range(payload["first"], payload["last"]), payload["slots"])
    while not following.done():  # until the parent closes the pipe
        received = asyncio.create_task(fleet.wait_received(None))
        await asyncio.wait((received, following), return_when=asyncio.FIRST_COMPLETED)
        if received.done():
            received.result()
            fleet.all_received.clear()
            assert fleet.newest is not None
            print("generation", fleet.newest.generation.number, fleet.all_received_s, flush=True)
    os._exit(0)  # skip closing thousands of connections


if __name__ == "__main__":
    asyncio.run(serve())
