"""Fixtures that run several agent processes, each on its own address, against a scripted controller."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from websockets.asyncio.server import ServerConnection, serve

from keepstep.agent.workers import procfs
from keepstep.controller.agents.connection import HEARTBEAT
from keepstep.core.actions import Announce, StartWorker
from keepstep.core.events import WorkerIdle
from keepstep.core.types import Generation
from keepstep.wire.codec import decode, encode
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.messages import AgentHello, AgentWelcome, JobSpec, Stop
from tests.support.proofs import add_challenge, has_token, welcome_proof
from tests.support.waiting import wait_until_async

HERE = Path(__file__).parent
ROOT = HERE.parent.parent.parent
WAIT_S = 60.0


def python_path() -> str:
    """Return PYTHONPATH for child processes: this checkout, then the test process's own entries."""
    return os.pathsep.join([str(ROOT), os.environ["PYTHONPATH"]])


class Nodes:
    """A job's agents by node name, and the controller side of their connections."""

    def __init__(self, folder: Path, spec: dict[str, Any]) -> None:
        self.job = f"test-{secrets.token_hex(4)}"
        self.token = secrets.token_hex(16)
        self.run_dir = folder / "run"
        self.events: list[Any] = []
        self.hellos: dict[str, AgentHello] = {}
        self.agents: dict[str, subprocess.Popen[bytes]] = {}
        self.worker_nodes: dict[int, str] = {}
        self.generation = Generation(number=-1, ranks=())
        self._connections: dict[str, ServerConnection] = {}
        self._changed = asyncio.Condition()
        self._spec = JobSpec(
            **{
                "job": self.job,
                "env": {"PYTHONPATH": python_path(), "KEEPSTEP_FINGERPRINT": "1"},
                "working_dir": str(folder),
                "preload": os.environ.get("KEEPSTEP_PRELOAD", ""),
            }
            | spec
        )

    async def listen(self) -> None:
        self._server = await serve(
            self._serve, "127.0.0.1", 0, compression=None, max_size=None, process_response=add_challenge
        )
        self._url = f"ws://127.0.0.1:{self._server.sockets[0].getsockname()[1]}/agent"

    async def _serve(self, socket: ServerConnection) -> None:
        hello = decode(await socket.recv())
        assert isinstance(hello, AgentHello) and has_token(hello, self.token)
        await socket.send(
            encode(
                AgentWelcome(
                    job=self.job,
                    world_size=self._spec.world_size,
                    spec=self._spec,
                    proof=welcome_proof(hello, self.token),
                )
            )
        )
        async with self._changed:
            self.hellos[hello.node], self._connections[hello.node] = hello, socket
            self._changed.notify_all()
        async for data in socket:
            if data == HEARTBEAT:
                continue
            async with self._changed:
                self.events.append(decode(data))
                self._changed.notify_all()

    async def add(self, node: str, host: str, slots: int = 2, **settings: Any) -> None:
        """Start a node's agent and wait until it has joined."""
        fields = {
            "controller_url": self._url,
            "token": self.token,
            "node": node,
            "slots": slots,
            "run_dir": str(self.run_dir),
            "advertise": host,
            "stop_grace_s": 2.0,
        }
        command = [sys.executable, str(HERE / "agent_process.py"), json.dumps(fields | settings)]
        self.agents[node] = subprocess.Popen(command, env={**os.environ, "PYTHONPATH": python_path()})
        await self.until(lambda: node in self.hellos, f"the agent of {node}")

    async def send(self, node: str, message: Any) -> None:
        with contextlib.suppress(Exception):  # the node may have been killed
            await self._connections[node].send(encode(message))

    async def start(self, **workers: list[int]) -> None:
        """Start workers on nodes and wait until they are idle."""
        for node, numbers in workers.items():
            for slot, number in enumerate(numbers):
                self.worker_nodes[number] = node
                await self.send(node, StartWorker(worker=number, node=node, slot=slot, reason="test"))
        for numbers in workers.values():
            for number in numbers:
                await self.event(WorkerIdle, worker=number)

    async def announce(self, *ranks: int, lost: str = "", **fields: Any) -> Announce:
        """Announce the next generation. Each live node is backed up by the next one."""
        number = self.generation.number + 1
        self.generation = Generation(number=number, ranks=ranks, **fields)
        live_nodes = [node for node in self.hellos if node != lost]
        announce = Announce(
            generation=self.generation,
            reason=f"generation {number}",
            peers={node: self.hellos[node].peer for node in live_nodes},
            keepers=dict(zip(live_nodes, live_nodes[1:] + live_nodes[:1], strict=True))
            if len(live_nodes) > 1
            else {},
        )
        for node in live_nodes:
            await self.send(node, announce)
        return announce

    async def event(self, kind: type, **fields: Any) -> Any:
        """Wait for the first event of type `kind` with these field values, and return it."""

        def find() -> Any:
            for event in self.events:
                if isinstance(event, kind) and all(getattr(event, k) == v for k, v in fields.items()):
                    return event
            return None

        await self.until(find, f"{kind.__name__} {fields}")
        return find()

    async def until(self, condition: Any, what: str, timeout_s: float = WAIT_S) -> None:
        """Poll `condition`, which may become true without an event."""
        await wait_until_async(
            condition, timeout_s, what, details=lambda: f"{self.events} {self.logs()}\n{self.stacks()}"
        )

    def segment(self, worker: int) -> WorkerSegment:
        """Open a worker's shared-memory segment for reading. The caller must close it."""
        folder = Path("/dev/shm") / f"keepstep-{self.job}" / self.worker_nodes[worker]
        return WorkerSegment.open(str(folder / f"worker-{worker}.page"))

    def pids(self, node: str) -> list[int]:
        """Return the pids of a node's agent, its workers and their descendants."""
        within = f"/dev/shm/keepstep-{self.job}/{node}/"
        found = [
            pid
            for pid in procfs.pids()
            if procfs.environment(pid).get("KEEPSTEP_PAGE", "").startswith(within)
        ]
        return [self.agents[node].pid, *found]

    def pid(self, worker: int) -> int:
        """Return the pid of a worker's main process."""
        return next(
            pid
            for pid in self.pids(self.worker_nodes[worker])
            if procfs.environment(pid).get("KEEPSTEP_WORKER") == str(worker)
        )

    def kill(self, node: str) -> None:
        """Kill all processes of a node with SIGKILL."""
        for pid in self.pids(node):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.agents[node].wait()

    def logs(self) -> str:
        found = sorted((self.run_dir / "logs").glob("*")) if (self.run_dir / "logs").exists() else []
        return "\n".join(f"{path.name}: {path.read_text(errors='replace')[-2000:]}" for path in found)

    def stacks(self) -> str:
        """Return stack dumps of the processes of all nodes."""
        command = [str(Path(sys.executable).with_name("py-spy")), "dump", "--pid"]
        return "\n".join(
            subprocess.run([*command, str(pid)], capture_output=True, text=True, timeout=20).stdout
            for node in self.agents
            for pid in self.pids(node)
        )

    async def stop(self) -> None:
        for node in self.agents:
            await self.send(node, Stop(hard=True))
        for node, agent in self.agents.items():
            with contextlib.suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(agent.wait, 10)
            self.kill(node)
        self._server.close()


@pytest.fixture
def nodes(tmp_path: Path) -> Any:
    """Provide `async with nodes(**spec) as n`, which starts without agents and stops all processes on exit."""

    @asynccontextmanager
    async def start(**spec: Any) -> AsyncIterator[Nodes]:
        instance = Nodes(tmp_path, spec)
        await instance.listen()
        try:
            yield instance
        finally:
            await instance.stop()

    return start
