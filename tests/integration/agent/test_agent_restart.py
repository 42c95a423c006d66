"""Agent and controller restarts: adopting live workers, reading dead ones and resending events."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.agent import Agent
from keepstep.agent.config import AgentConfig
from keepstep.agent.workers import cleanup
from keepstep.controller.agents.connection import CLOSE_TRY_LATER
from keepstep.core.actions import KillWorker, StartWorker
from keepstep.core.events import Resumed, WorkerExited, WorkerIdle
from keepstep.errors import ProtectionError, UsageError
from keepstep.wire.messages import PROTOCOL_VERSION
from tests.integration.agent.test_agent_lifetime import IDLE_WORKER, LAUNCHER, gone

pytestmark = pytest.mark.integration

# Keeps running without its agent and reconnects, like the trainer. Worker 9 finishes and exits
# while the agent is down.
RECONNECTING = """
import os, time, worker_side
from keepstep.wire.messages import Fetch, ReplayLogStored, Welcome
from keepstep.core.events import WorkerIdle
W, LINEAGE = worker_side.WORKER, "0123456789abcdef" * 2
segment = worker_side.segment()
c = worker_side.Connection()
c.expect(Welcome)
segment.write_record("start", 7, LINEAGE, b"per-rank state")
segment.step = 7
c.send(ReplayLogStored(worker=W, rank=W - 7, data=b"setup log"))
c.send(WorkerIdle(worker=W, readiness="warm"))
while True:
    try:
        while c.receive(): pass
    except OSError: pass
    if W == 9:
        segment.finished_step = 7
        segment.exit_status = 5
        os._exit(5)
    while True:
        try:
            c = worker_side.Connection()
            c.expect(Welcome)
            break
        except (OSError, AssertionError): time.sleep(0.05)
    c.send(WorkerIdle(worker=W, readiness="hot"))
    if W == 8:
        c.send(Fetch(request=1, what="record", rank=3, lineage=LINEAGE))
        c.send(Fetch(request=2, what="journal", rank=3))
        while (m := c.receive()):
            if hasattr(m, "data"): print(m.data, flush=True)
"""


class AgentProcesses:
    """Runs successive agents for node-b, each in its own process."""

    def __init__(self, n: Any, folder: Path) -> None:
        self.n = n
        self.run_dir = folder / "other"
        self.errors = folder / "agent.err"
        self.segment_dir = n.segment_dir.parent / "node-b"
        self.agents: list[subprocess.Popen[bytes]] = []

    def start(self) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-c", LAUNCHER, self.n.url, self.n.token, str(self.run_dir), "alone"]
        with self.errors.open("a") as errors:
            self.agents.append(subprocess.Popen(command, stderr=errors))
        return self.agents[-1]

    async def connected(self) -> Any:
        """Start an agent and return its hello."""
        before = self.n._connections.get("node-b")
        self.start()
        await self.n.until(
            lambda: self.n._connections.get("node-b") is not before, "the agent does not connect"
        )
        return self.n.hellos[-1]

    def kill(self) -> None:
        self.agents[-1].kill()
        self.agents[-1].wait()

    def pids(self) -> dict[int, int]:
        """Return the workers' PIDs, found through their environment."""
        from keepstep.agent.workers import procfs

        return {
            int(procfs.environment(pid)["KEEPSTEP_WORKER"]): pid for pid in cleanup.users_of(self.segment_dir)
        }


@asynccontextmanager
async def agent_processes(n: Any, folder: Path) -> AsyncIterator[AgentProcesses]:
    created = AgentProcesses(n, folder)
    try:
        yield created
    finally:
        for agent in created.agents:
            agent.kill()
            agent.wait()
        cleanup.kill_users_of(created.segment_dir)
        cleanup.remove_stale()


def test_restarted_agent_adopts_live_workers_and_reads_dead_ones(node: Any, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node(RECONNECTING, world_size=8) as n, agent_processes(n, tmp_path) as b:
            await b.connected()
            for number in (8, 9, 10, 11):
                await n.send(StartWorker(worker=number, node="node-b", slot=number - 8, reason="test"))
                await n.event(WorkerIdle, worker=number)
            pids = b.pids()
            assert set(pids) == {8, 9, 10, 11}
            await n.announce(0, 7, 8, 9, 10, fresh=True)  # worker 10 runs rank 3
            await n.until(
                lambda: '"players": [[0' in (b.segment_dir / "state.json").read_text(), "state not saved"
            )

            b.kill()
            os.kill(pids[10], signal.SIGKILL)
            await n.until(lambda: gone(pids[9]) and gone(pids[10]), "the workers are still running")
            assert b.segment_dir not in cleanup.remove_stale()
            n.events.clear()
            hello = await b.connected()
            assert hello.workers == (8, 11) and hello.pids == {8: pids[8], 11: pids[11]}
            assert hello.exited == {9: 5}, "only a normal exit leaves its status in shared memory"
            assert hello.finished == (9,), "worker 10 was killed before it had finished"
            for number in (8, 11):
                await n.event(WorkerIdle, worker=number, readiness="hot")
            # Rank 3's record is in the segment of a worker that the previous agent started.
            log = b.run_dir / "logs" / "worker-8.stdout"
            wanted = "b'per-rank state'\nb'setup log'\n"
            await n.until(lambda: log.read_text() == wanted, "record and replay log")
            assert not gone(pids[8]) and not gone(pids[11]), "the workers must survive the restart"

            await n.send(KillWorker(worker=11, reason="test"))
            exited = await n.event(WorkerExited, worker=11)
            assert exited.status is None and gone(pids[11])
            os.kill(pids[8], signal.SIGKILL)
            exited = await n.event(WorkerExited, worker=8)
            assert (exited.status, exited.step) == (None, 7)

    asyncio.run(scenario())


def test_second_agent_for_the_same_node_is_rejected(node: Any, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node(IDLE_WORKER) as n, agent_processes(n, tmp_path) as b:
            await b.connected()
            await n.send(StartWorker(worker=8, node="node-b", slot=0, reason="test"))
            await n.event(WorkerIdle, worker=8)
            config = AgentConfig(
                controller_url=n.url, token=n.token, node="node-b", slots=4, run_dir=b.run_dir
            )
            with pytest.raises(UsageError, match=rf"is already running \(process {b.agents[0].pid}\)"):
                await asyncio.wait_for(Agent(config).run(), 20)
            assert not gone(b.pids()[8]) and b.segment_dir.exists()

    asyncio.run(scenario())


def test_detached_agents_workers_are_adopted(node: Any) -> None:
    async def scenario() -> None:
        async with node(RECONNECTING, world_size=8) as n:
            await n.start(8)
            pid, close = n.pid(8), n.agent._socket.close

            async def close_then_save() -> None:
                await close()
                n.agent._adoption.save()

            n.agent._socket.close = close_then_save
            n.agent.detach()
            await asyncio.wait_for(n.running, 20)
            assert not gone(pid)
            n.events.clear()
            n.agent = Agent(n.agent._config)
            n.running = asyncio.create_task(n.agent.run())
            await n.event(WorkerIdle, worker=8, readiness="hot")
            assert n.pid(8) == pid and n.hellos[-1].workers == (8,)
        assert gone(pid) and not n.segment_dir.exists()

    asyncio.run(scenario())


def test_workers_of_another_protocol_version_are_left_running(node: Any) -> None:
    async def scenario() -> None:
        async with node(RECONNECTING, world_size=8) as n:
            await n.start(8)
            pid, state = n.pid(8), n.segment_dir / "state.json"
            n.agent.detach()
            await asyncio.wait_for(n.running, 20)

            async def rejected(error: type[Exception], message: str) -> None:
                with pytest.raises(error, match=message):
                    await asyncio.wait_for(Agent(n.agent._config).run(), 20)
                assert not gone(pid)

            # The workers are older. This agent would reject them, and they would exit.
            saved = state.read_text()
            state.write_text(saved.replace(f'"protocol": {PROTOCOL_VERSION}', '"protocol": 1'))
            await rejected(UsageError, "use protocol 1, but this agent uses .* they are left running")
            state.write_text(saved)
            # The controller has a different version.
            n.rejection_reason = (
                4400,
                "the agent uses protocol 1, the controller 2: install the same Keepstep version",
            )
            await rejected(ProtectionError, "the controller 2: .*; workers 8 are left running")

            n.rejection_reason = None
            n.agent = Agent(n.agent._config)
            n.running = asyncio.create_task(n.agent.run())
            await n.until(lambda: len(n.hellos) == 2, "the agent was not accepted")
            assert n.hellos[-1].workers == (8,) and not gone(pid)
        assert gone(pid)

    asyncio.run(scenario())


def test_isolated_node_stops_its_workers(node: Any) -> None:
    stuck = IDLE_WORKER.replace("while c.receive(): pass", "import time; time.sleep(600)")

    async def scenario() -> None:
        async with node(stuck, config={"isolation_timeout_s": 0.5}) as n:
            await n.start(0, 1)
            pids = [n.pid(0), n.pid(1)]
            os.kill(pids[1], signal.SIGSTOP)
            await n.stop_controller()
            with pytest.raises(ProtectionError, match=r"the controller was unreachable for 0.5 s"):
                await asyncio.wait_for(n.running, 20)
            assert all(gone(pid) for pid in pids) and not n.segment_dir.exists()

    asyncio.run(scenario())


def test_unrelated_controller_at_the_same_address_does_not_stop_workers(node: Any) -> None:
    async def scenario() -> None:
        async with node(IDLE_WORKER) as n:
            await n.start(0)
            port = await n.stop_controller()
            own, n.token = n.token, "another job's token"
            await n.listen(port)
            await asyncio.sleep(0.5)
            assert not n.running.done() and not gone(n.pid(0)), "the agent must ignore this rejection"
            n.token = own
            await n.until(lambda: len(n.hellos) == 2, "the agent did not retry")

    asyncio.run(scenario())


def test_temporary_rejection_does_not_stop_workers(node: Any) -> None:
    async def scenario() -> None:
        async with node(IDLE_WORKER) as n:
            await n.start(0)
            port = await n.stop_controller()
            n.rejection_reason = CLOSE_TRY_LATER
            await n.listen(port)
            await n.until(lambda: n.rejected >= 2, "the agent did not retry")
            assert not n.running.done() and not gone(n.pid(0))
            n.rejection_reason = None
            await n.until(lambda: len(n.hellos) == 2, "the agent did not reconnect")

    asyncio.run(scenario())


def test_latest_worker_events_are_resent_after_a_reconnect(node: Any) -> None:
    code = """
import worker_side
from keepstep.core.events import Resumed
c = worker_side.connect_idle("hot")
while (m := c.receive()):
    c.send(Resumed(worker=worker_side.WORKER, generation=m.generation.number, step=m.generation.number))"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0)
            for number in (1, 2):
                await n.announce(number, 0)
                await n.event(Resumed, generation=number)
            port = await n.stop_controller()
            n.events.clear()
            await n.listen(port)
            await n.event(WorkerIdle, worker=0, readiness="hot")
            await n.event(Resumed, worker=0, generation=2)
            assert not any(getattr(event, "generation", 2) == 1 for event in n.events), "stale event resent"

    asyncio.run(scenario())


def test_agent_sends_heartbeats_at_the_configured_interval(node: Any) -> None:
    async def scenario() -> None:
        async with node(IDLE_WORKER) as n:
            await n.until(lambda: len(n.heartbeats_s) >= 5, "no heartbeats")
            assert n.heartbeats_s[4] - n.heartbeats_s[0] > 0.5, "far more often than every 0.25 s"

    asyncio.run(scenario())
