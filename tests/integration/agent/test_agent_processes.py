"""Starting, monitoring and killing real worker processes and their children."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from keepstep.core.actions import KillWorker, StartWorker
from keepstep.core.events import FailureReported, UsageRejected, WorkerExited, WorkerIdle
from keepstep.wire.messages import Stop

pytestmark = pytest.mark.integration

IDLE_WORKER = "import worker_side; c = worker_side.connect_idle()\nwhile c.receive(): pass"


def state(pid: int) -> str:
    """Return the state letter from /proc/PID/stat, or "" if there is no such process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""


def gone(pid: int) -> bool:
    """Return whether a process has exited. Zombies count as exited."""
    return state(pid) in ("", "Z", "X")


def test_worker_gets_its_environment_and_reports_idle(node: Any) -> None:
    code = (
        "import os, worker_side; print({k.decode(): v.decode() for k, v in os.environb.items()}); "
        + IDLE_WORKER
    )

    async def scenario() -> None:
        async with node(code, args=("-u", "-c", code, "one")) as n:
            await n.start(3)
            idle = await n.event(WorkerIdle, worker=3)
            assert idle.readiness == "warm"
            env = eval(n.log(3))
            assert env["KEEPSTEP_WORKER"] == "3" and env["KEEPSTEP_SLOT"] == env["LOCAL_RANK"] == "3"
            assert env["WORLD_SIZE"] == env["LOCAL_WORLD_SIZE"] == "2" and env["OMP_NUM_THREADS"] == "1"
            assert env["KEEPSTEP_RUN_DIR"] == str(n.run_dir) and "RANK" not in env
            assert os.getsid(n.pid(3)) == os.getpgid(n.pid(3)) == n.pid(3)

    asyncio.run(scenario())


def test_kill_is_reported_immediately_with_the_step_counters(node: Any) -> None:
    code = f"""
import worker_side
p = worker_side.segment(); p.step = 7 + worker_side.WORKER; p.published = 6 + worker_side.WORKER
{IDLE_WORKER}"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, 1)
            delays = []
            killed_s = time.monotonic()
            os.kill(n.pid(0), signal.SIGKILL)
            exited = await n.event(WorkerExited, worker=0)
            delays.append(time.monotonic() - killed_s)
            assert (exited.status, exited.step, exited.published) == (-signal.SIGKILL, 7, 7)
            assert killed_s <= exited.first_evidence_s <= time.monotonic()
            assert delays[0] < 1.0  # typically 2 ms; this machine may be busy

    asyncio.run(scenario())


@pytest.mark.parametrize(("ending", "status"), [("raise SystemExit(3)", 3), ("pass", 0), ("1/0", 1)])
def test_exit_status_is_reported_unchanged(node: Any, ending: str, status: int) -> None:
    async def scenario() -> None:
        async with node(ending) as n:
            await n.start(0, idle=False)
            assert (await n.event(WorkerExited, worker=0)).status == status

    asyncio.run(scenario())


def test_children_of_a_dead_worker_are_killed_even_if_stopped(node: Any) -> None:
    code = f"""
import os, subprocess, worker_side
children = [subprocess.Popen(["sleep", "300"]) for _ in range(2)]
os.kill(children[1].pid, 19)
print(*[child.pid for child in children])
{IDLE_WORKER}"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0)
            children = [int(word) for word in n.log(0).split()]
            assert not any(gone(pid) for pid in children)
            os.kill(n.pid(0), signal.SIGKILL)
            await n.event(WorkerExited, worker=0)
            await n.until(lambda: all(gone(pid) for pid in children), "the children are still running")

    asyncio.run(scenario())


def test_missing_command_is_reported_clearly(node: Any) -> None:
    async def scenario() -> None:
        async with node("", script="/no/such/program", args=()) as n:
            await n.start(0, idle=False)
            rejected = await n.event(UsageRejected, worker=0)
            assert "/no/such/program" in rejected.message and "No such file" in rejected.message
            assert (await n.event(WorkerExited, worker=0)).status == 127

    asyncio.run(scenario())


def test_kill_sends_sigterm_and_then_sigkill_after_the_grace_period(node: Any) -> None:
    handles_sigterm = (
        "import signal, sys; signal.signal(signal.SIGTERM, lambda *_: (print('bye'), sys.exit(5)))\n"
    )
    ignores_sigterm = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
    code = f"import worker_side\nif worker_side.WORKER == 0:\n {handles_sigterm}else:\n {ignores_sigterm}{IDLE_WORKER}"

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, 1)
            await n.send(*(KillWorker(worker=w, reason="test", grace_s=0.5) for w in (0, 1)))
            assert (await n.event(WorkerExited, worker=0)).status == 5
            assert n.log(0) == "bye\n"
            assert (await n.event(WorkerExited, worker=1)).status == -signal.SIGKILL

    asyncio.run(scenario())


def test_stopped_worker_is_killed_without_a_grace_period(node: Any) -> None:
    async def scenario() -> None:
        async with node(IDLE_WORKER) as n:
            await n.start(0)
            os.kill(n.pid(0), signal.SIGSTOP)
            await n.until(lambda: state(n.pid(0)) == "T", "not stopped")
            await n.send(KillWorker(worker=0, reason="test", grace_s=15))
            assert (await n.event(WorkerExited, timeout_s=10, worker=0)).status == -signal.SIGKILL

    asyncio.run(scenario())


def test_stop_removes_all_processes_and_files(node: Any) -> None:
    code = f"""
import os, subprocess, worker_side
print(subprocess.Popen(["sleep", "300"], start_new_session=True).pid)
{IDLE_WORKER}"""

    async def scenario() -> None:
        async with node(code, config={"embedded": True}) as n:
            await n.start(0, 1)
            daemons = [int(n.log(worker)) for worker in (0, 1)]
            pids = [n.pid(0), n.pid(1)]
            socket_dir = n.agent._dirs.sockets
            guardian = n.agent._dirs._guardian._child.pid
            assert n.segment_dir.exists() and socket_dir.exists() and not gone(guardian)
            await n.send(Stop(hard=False))
            await asyncio.wait_for(n.running, 20)
            assert {event.worker for event in n.events if isinstance(event, WorkerExited)} == {0, 1}
            assert all(gone(pid) for pid in [*pids, guardian])
            assert all(gone(pid) for pid in daemons), "a child in a session of its own was left"
            assert not n.segment_dir.parent.exists() and not socket_dir.exists()

    asyncio.run(scenario())


def test_hard_stop_skips_the_grace_period(node: Any) -> None:
    code = f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)\n{IDLE_WORKER}"

    async def scenario() -> None:
        async with node(code, config={"stop_grace_s": 60.0}) as n:
            await n.start(0)
            await n.send(Stop(hard=False))
            await asyncio.sleep(0.2)
            assert not n.running.done()
            await n.send(Stop(hard=True))
            await asyncio.wait_for(n.running, 20)

    asyncio.run(scenario())


def test_failure_report_carries_the_nodes_latest_published_step(node: Any) -> None:
    code = """
import worker_side
from keepstep.core.events import FailureReported
p = worker_side.segment(); p.published = 5 * worker_side.WORKER
c = worker_side.connect_idle()
if worker_side.WORKER == 0:
    c.receive()
    c.send(FailureReported(worker=0, generation=0, reason="gone"))
while c.receive(): pass"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, 1)
            await n.announce(0, 0, 1)
            assert (await n.event(FailureReported, worker=0)).published == 5

    asyncio.run(scenario())


def test_start_action_for_another_node_is_ignored(node: Any) -> None:
    async def scenario() -> None:
        async with node(IDLE_WORKER) as n:
            await n.send(StartWorker(worker=9, node="node-b", slot=0, reason="test"))
            await n.start(0)
            assert n.agent._workers.get(9) is None

    asyncio.run(scenario())
