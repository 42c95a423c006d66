"""An agent does its work whatever the storage of its run directory and of its programs does."""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import subprocess
import threading

import pytest

from keepstep.agent.rpc import MAX_CONCURRENT
from keepstep.agent.workers import cleanup, log_storage, pool
from keepstep.core.actions import KillWorker
from keepstep.core.events import StorageFailed, WorkerExited, WorkerIdle, WorkerSuspected
from keepstep.system.event_loop import DaemonLoop
from keepstep.wire.messages import Answer, Ask, Stop
from tests.support.loop_calls import record_loop_calls
from tests.unit.agent.control.test_failover import append_request

WORKER = """
import os, time
if os.environ["KEEPSTEP_WORKER"] == "9":
    exit("Input/output error")
from worker_side import *
control = Connection()
print("connecting")
control.expect(Welcome)
control.send(WorkerIdle(worker=WORKER, readiness="warm"))
while control.receive():
    print("received")
"""


def run(scenario):
    with asyncio.Runner(loop_factory=DaemonLoop) as runner:
        runner.run(scenario)


def test_event_loop_makes_no_call_that_a_file_server_can_block(node, monkeypatch):
    calls = []
    requests = {
        "keep_ledger": append_request("1"),
        "evidence": {"incident": 1, "generation": 0},
        "evidence-files": {"incident": 1},
        "logs": {"cursors": {}},
        "last-lines": {},
    }

    async def scenario():
        async with node(WORKER, config={"embedded": True, "host_controller": pytest.fail}) as n:
            await n.start(9, idle=False)
            await n.event(WorkerExited, worker=9, machine_error="Input/output error")
            await n.start(0, 1)
            await n.announce(0, 0, fresh=True)
            await n.until(lambda: "received" in n.log(0), "the generation")
            os.kill(n.pid(0), signal.SIGSTOP)
            await n.event(WorkerSuspected, worker=0)
            os.kill(n.pid(0), signal.SIGKILL)
            await n.event(WorkerExited, worker=0)
            await n.announce(1, 1)
            for number, (method, params) in enumerate(requests.items(), 1):
                await n.send(Ask(request=number, what=method, about=params))
                await n.event(Answer, request=number, ok=True)
            await n.send(Stop(hard=False))
            await asyncio.wait_for(n.running, 60)

    with monkeypatch.context() as patch:
        record_loop_calls(calls.append, patch.setattr)
        run(scenario())
    assert not calls, "\n".join(dict.fromkeys(calls))


@pytest.mark.parametrize("operation", ["create", "flush", "hang"])
def test_worker_starts_without_storage_and_its_log_catches_up(node, file_server, monkeypatch, operation):
    client = file_server.mount("client")
    log = file_server.root / "logs/worker-0.stdout"

    async def scenario():
        async with node(WORKER, config={"run_dir": client.path}) as n:
            await n.until(lambda: n.hellos, "the agent")
            if operation == "hang":
                monkeypatch.setattr(log_storage, "OPEN_WAIT_S", 0.1)
                client.hang()
                await n.send(*[Ask(request=1, what="last-lines", about={})] * MAX_CONCURRENT)
            else:
                client.fail([operation], errno.EDQUOT)
            await n.start(0)
            await n.send(Ask(request=2, what="stands", about={}))
            await n.event(Answer, request=2, ok=True)
            client.resume()
            await n.announce(0, 0, fresh=True)
            await n.until(lambda: len(n.lines) == 2, "the console")
            os.kill(n.pid(0), signal.SIGKILL)
            await n.event(WorkerExited, worker=0, status=-signal.SIGKILL)
            await n.until(lambda: not list(n.segment_dir.glob("spooled-logs/*/*")), "the spools' removal")

    run(scenario())
    assert log.read_text() == "connecting\nreceived\n"


def test_start_in_a_blocked_directory_can_be_cancelled(node, file_server):
    client = file_server.mount("client", cache_s=0)
    (file_server.root / "code").mkdir()

    async def scenario():
        async with node("import time; time.sleep(600)", working_dir=str(client.path / "code")) as n:
            client.hang()
            await n.start(0, idle=False)
            await n.until((n.run_dir / "logs/worker-0.stderr").exists, "the start")
            await n.send(KillWorker(worker=0, reason="a test"))
            await n.event(WorkerExited, worker=0)
            client.resume()
            await n.until(lambda: not n.agent._workers._tasks, "the end of the start")
            assert not cleanup.users_of(n.segment_dir) and not list(n.segment_dir.glob("worker-*"))

    run(scenario())


def test_start_that_fails_on_storage_is_reported_as_such(node, file_server):
    client = file_server.mount("client")
    client.fail(["lookup"], errno.EIO)

    async def scenario():
        async with node(WORKER, working_dir=str(client.path / "code")) as n:
            await n.announce(0, 7)
            await n.start(0, idle=False)
            assert "Input/output error" in (await n.event(StorageFailed, worker=0)).summary

    run(scenario())


def test_worker_may_connect_before_its_start_has_returned(node, monkeypatch):
    may_return = threading.Event()
    popen = subprocess.Popen

    def slow_popen(*arguments, **options):
        process = popen(*arguments, **options)
        may_return.wait(60)
        return process

    async def scenario():
        async with node(WORKER) as n:
            await n.start(0, idle=False)
            await n.until(lambda: "connecting" in n.logs(), "the connection")
            await asyncio.sleep(0.1)
            may_return.set()
            await n.event(WorkerIdle, worker=0)

    monkeypatch.setattr(subprocess, "Popen", slow_popen)
    run(scenario())


def test_segments_of_dead_spares_do_not_pile_up(node, monkeypatch):
    async def scenario():
        async with node("") as n:
            await n.announce(0, 0)
            for worker in range(5):
                await n.start(worker, idle=False)
                await n.event(WorkerExited, worker=worker)
            assert {path.stem for path in n.segment_dir.glob("*.page")} == {
                "worker-0",
                "worker-3",
                "worker-4",
            }

    monkeypatch.setattr(pool, "_KEPT_DEAD_SPARES", 1)
    run(scenario())
