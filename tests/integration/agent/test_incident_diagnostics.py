"""Diagnostics are listed under the right incident, however the agent's events interleave."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from typing import Any

import pytest

from keepstep.agent.diagnostics import host_dump, incident_dump
from keepstep.client.views.incident import _files
from keepstep.controller.diagnostics.incidents import _node_entry
from keepstep.core.events import WorkerExited, WorkerSuspected
from keepstep.wire.messages import Answer, Ask

pytestmark = pytest.mark.integration

IDLE = """
import time, worker_side
connection = worker_side.connect_idle()
connection.receive()
print("announced")
time.sleep(120)
"""


async def start_ranks(node: Any) -> None:
    await node.start(0, 1)
    await node.announce(0, 0, 1)
    await node.until(lambda: node.log(0) and node.log(1), "the announcement")


async def kill(node: Any, worker: int) -> None:
    os.kill(node.pid(worker), signal.SIGKILL)
    await node.event(WorkerExited, worker=worker)


async def diagnostics_folders(node: Any, incident: int, victim: int) -> dict[str, list[str]]:
    about = {"incident": incident, "generation": 0, "victims": [victim]}
    await node.send(Ask(request=incident, what="evidence", about=about))
    return json.loads((await node.event(Answer, request=incident)).data)["folders"]


@pytest.mark.parametrize(
    "write_delay_s", [0, 60], ids=["second death before first request", "request before write"]
)
def test_each_incident_lists_its_own_victim(
    node: Any, monkeypatch: pytest.MonkeyPatch, write_delay_s: float
) -> None:
    monkeypatch.setattr(incident_dump, "DEATH_DUMP_DELAY_S", write_delay_s)

    async def scenario() -> None:
        async with node(IDLE) as n:
            await start_ranks(n)
            await kill(n, 0)
            await kill(n, 1)
            assert await diagnostics_folders(n, incident=1, victim=0) == {"0": ["evidence/worker-0-1"]}
            assert await diagnostics_folders(n, incident=2, victim=1) == {"1": ["evidence/worker-1-1"]}

    asyncio.run(scenario())


def test_worker_that_resumed_during_a_controller_outage_is_not_reported(node: Any) -> None:
    async def scenario() -> None:
        async with node(IDLE) as n:
            await start_ranks(n)
            port = await n.stop_controller()
            os.kill(n.pid(0), signal.SIGSTOP)
            await n.until((n.run_dir / "evidence/worker-0-1/summary.json").exists, "the suspicion")
            await asyncio.sleep(0.1)
            os.kill(n.pid(0), signal.SIGCONT)
            await n.listen(port)
            await kill(n, 1)  # events arrive in order, so a queued suspicion would precede this exit
            assert not any(isinstance(event, WorkerSuspected) for event in n.events)

    asyncio.run(scenario())


def test_recent_kernel_error_reaches_the_incident_view(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    stamp = time.strftime("%Y-%m-%d %H:%M:%S")
    error, routine = f"{stamp} nvme0n1: I/O error, sector 8", f"{stamp} eth0: renamed from veth1"
    monkeypatch.setattr(host_dump, "kernel_lines", lambda: ([routine, error], ""))

    async def scenario() -> dict[str, Any]:
        async with node(IDLE) as n:
            await start_ranks(n)
            await kill(n, 0)
            await n.send(
                Ask(request=1, what="evidence", about={"incident": 1, "generation": 0, "victims": [0]})
            )
            return json.loads((await n.event(Answer, request=1)).data)

    gathered = {"nodes": [_node_entry("node0", asyncio.run(scenario()))]}
    lines = _files({"gathered": gathered})
    assert [line.strip() for line in lines if "kernel:" in line] == [f"kernel: {error}"]
