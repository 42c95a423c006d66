"""Agent startup and shutdown: controller loss, rejection, SIGKILL and cleanup."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.control.client import WATCH_INTERVAL_S
from keepstep.agent.workers import cleanup
from keepstep.core.actions import StartWorker
from keepstep.core.events import FailureReported, WorkerExited, WorkerIdle
from keepstep.errors import ProtectionError, UsageError

pytestmark = pytest.mark.integration

IDLE_WORKER = "import worker_side; c = worker_side.connect_idle()\nwhile c.receive(): pass"


def gone(pid: int) -> bool:
    """Return whether a process has exited. Zombies count as exited."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except OSError:
        return True


def test_embedded_agent_stops_its_workers_when_the_controller_is_lost(node: Any) -> None:
    async def scenario() -> None:
        async with node(IDLE_WORKER, config={"embedded": True, "controller_timeout_s": 0.5}) as n:
            await n.start(0, 1)
            pids = [n.pid(0), n.pid(1)]
            await n.stop_controller()
            with pytest.raises(ProtectionError, match=r"the controller was unreachable for 0.5 s"):
                await asyncio.wait_for(n.running, 20)
            assert all(gone(pid) for pid in pids) and not n.segment_dir.exists()

    asyncio.run(scenario())


def test_embedded_agent_outlasts_a_pause_of_its_process(node: Any) -> None:
    async def scenario() -> None:
        async with node(IDLE_WORKER, config={"embedded": True}) as n:
            await n.start(0)
            port, connection = await n.stop_controller(), n.agent._controller
            await n.until(lambda: connection.lost_since_s is not None, "the disconnect")
            connection.lost_since_s -= 120  # a ping that expires during a pause dates the outage back
            await asyncio.sleep(2 * WATCH_INTERVAL_S)
            assert not n.running.done()
            await n.listen(port)
            await n.until(lambda: len(n.hellos) == 2, "the reconnect")
            assert n.hellos[1].workers == (0,) and not gone(n.pid(0))

    asyncio.run(scenario())


def test_events_are_queued_until_the_controller_returns(node: Any) -> None:
    code = """
import worker_side
from keepstep.core.actions import StartWorker
from keepstep.core.events import FailureReported
c = worker_side.connect_idle()
while c.receive():
    c.send(FailureReported(worker=worker_side.WORKER, generation=0, reason="nobody answers"))"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, 1, 2)
            pids = {w: n.pid(w) for w in (0, 1, 2)}
            port = await n.stop_controller()
            os.kill(pids[0], signal.SIGKILL)
            await n.until(lambda: n.agent._workers.get(0).alive is False, "not seen")
            assert not any(isinstance(event, WorkerExited) for event in n.events)
            await n.listen(port)
            exited = await n.event(WorkerExited, worker=0)
            assert time.monotonic() - exited.first_evidence_s > 0
            assert n.hellos[0].workers == () and n.hellos[1].workers == (0, 1, 2), (
                "worker 0 is listed because its exit event is still queued"
            )
            await n.announce(0, 1, 2)
            await n.event(FailureReported, worker=1)
            assert not gone(pids[1]), "workers must survive a controller outage"

    asyncio.run(scenario())


def test_wrong_token_raises_a_clear_error(node: Any) -> None:
    async def scenario() -> None:
        async with node(IDLE_WORKER, config={"token": "another"}) as n:
            with pytest.raises(ProtectionError, match=r"rejected this agent: the token does not match"):
                await asyncio.wait_for(n.running, 20)

    asyncio.run(scenario())


def test_invalid_tee_value_is_rejected(node: Any) -> None:
    async def scenario() -> None:
        async with node(IDLE_WORKER, tee="7") as n:
            with pytest.raises(UsageError, match=r"--tee '7' must be 0, 1, 2, 3, or a list"):
                await asyncio.wait_for(n.running, 20)

    asyncio.run(scenario())


LAUNCHER = """
import asyncio, sys
from pathlib import Path
from keepstep.agent.agent import Agent
from keepstep.agent.config import AgentConfig
config = AgentConfig(controller_url=sys.argv[1], token=sys.argv[2], node="node-b", slots=4,
                     run_dir=Path(sys.argv[3]), embedded=sys.argv[4] == "embedded")
asyncio.run(Agent(config).run())
"""


async def launched(n: Any, tmp_path: Path, how: str) -> tuple[subprocess.Popen[bytes], list[int]]:
    """Start a separate agent process with one worker. Return it and the PIDs of the worker and its children."""
    command = [sys.executable, "-c", LAUNCHER, n.url, n.token, str(tmp_path / "other"), how]
    process = subprocess.Popen(command)
    await n.until(lambda: "node-b" in n._connections, "the launcher does not connect")
    await n.send(StartWorker(worker=8, node="node-b", slot=0, reason="test"))
    await n.event(WorkerIdle, worker=8)
    words = (tmp_path / "other" / "logs" / "worker-8.stdout").read_text().split()
    return process, [int(word) for word in words]


FAMILY = f"""
import os, subprocess, worker_side
print(os.getpid(), subprocess.Popen(["sleep", "300"]).pid,
      subprocess.Popen(["sleep", "300"], start_new_session=True).pid)
{IDLE_WORKER}"""

# A worker that outlives its agent, as the trainer does until its orphan timeout.
ORPHANED_FAMILY = FAMILY.replace(
    "while c.receive(): pass",
    "import time\ntry:\n    while c.receive(): pass\nexcept OSError: pass\ntime.sleep(300)",
)


def socket_dirs_of(pid: int) -> list[Path]:
    return [p.parent for p in Path("/tmp").glob("keepstep-*/owner") if p.read_text().startswith(f"{pid} ")]


def test_killing_an_embedded_agent_removes_its_workers_and_files(node: Any, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node(FAMILY) as n:
            process, pids = await launched(n, tmp_path, "embedded")
            (socket_dir,) = socket_dirs_of(process.pid)
            segment_dir = n.segment_dir.parent / "node-b"
            assert segment_dir.exists() and not any(gone(pid) for pid in pids)
            process.kill()
            process.wait()
            await n.until(lambda: all(gone(pid) for pid in pids), "orphans", 5)
            await n.until(lambda: not segment_dir.exists() and not socket_dir.exists(), "files left", 5)

    asyncio.run(scenario())


def test_killed_standalone_agents_files_are_kept_while_its_workers_run(node: Any, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with node(ORPHANED_FAMILY) as n:
            process, pids = await launched(n, tmp_path, "alone")
            segment_dir = n.segment_dir.parent / "node-b"
            process.kill()
            process.wait()
            cleanup.remove_stale()
            assert segment_dir.exists() and not gone(pids[0]), "the worker must stay available for adoption"
            (socket_dir,) = socket_dirs_of(process.pid)  # kept, since the workers know only this path
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
            await n.until(lambda: all(gone(pid) for pid in pids), "workers")
            cleanup.remove_stale()
            assert not segment_dir.exists() and not socket_dir.exists()

    asyncio.run(scenario())


def test_directories_of_a_running_agent_are_not_stale(node: Any) -> None:
    async def scenario() -> None:
        async with node(IDLE_WORKER) as n:
            await n.start(0)
            assert not {n.segment_dir, n.agent._dirs.sockets} & set(cleanup.remove_stale())
            assert n.segment_dir.exists()

    asyncio.run(scenario())
