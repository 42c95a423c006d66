"""When a job ends, all reachable agents are told to stop, and unreachable ones cause only a short delay."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from websockets.asyncio.client import connect

from keepstep.controller import shutdown
from keepstep.controller.agents.connection import CLOSE_JOB_ENDED, HEARTBEAT
from keepstep.controller.shutdown import RECONNECT_WAIT_S, UNRESPONSIVE_S
from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.wire.codec import encode
from keepstep.wire.messages import Stop
from tests.support.proofs import send_hello
from tests.support.waiting import wait_until_async
from tests.unit.controller.scripted import (
    END,
    HELLO,
    TOKEN,
    Job,
    ScriptedMachine,
    agent,
    receive,
    run_scenario,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Stop the shutdown's clock, so that only the deadlines that a test passes can expire."""
    clock = SimpleNamespace(now_s=time.monotonic(), running_s=lambda: clock.now_s)
    monkeypatch.setattr(shutdown, "clock", clock)
    return clock


def test_shutdown_stops_waiting_when_heartbeats_stop(tmp_path: Path, clock: SimpleNamespace) -> None:
    machine = ScriptedMachine({evt.StopRequested: END})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            job.controller.request_stop("SIGTERM")
            assert isinstance(await receive(socket), Stop)
            link, stopped_s = job.controller._links[HELLO.node], time.monotonic()
            await asyncio.sleep(0.2)
            await socket.send(HEARTBEAT)  # still sent while it stops its workers
            await wait_until_async(lambda: link.last_seen_s > stopped_s + 0.1)
            clock.now_s = link.last_seen_s + UNRESPONSIVE_S - 0.05
            await asyncio.sleep(3 * shutdown.POLL_INTERVAL_S)
            assert not running.done()
            clock.now_s += 0.1
            await running

    run_scenario(tmp_path, machine, scenario)


def test_dropped_agent_can_rejoin(tmp_path: Path) -> None:
    dropped = (act.DropAgent(node=HELLO.node, reason="declared lost"),)
    machine = ScriptedMachine({evt.NodeProgressed: dropped, evt.StopRequested: END})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            await socket.send(encode(evt.NodeProgressed(node="n", generation=0, published=1, steps={1: 1})))
            await asyncio.wait_for(socket.wait_closed(), 10)
        async with agent(job):
            await wait_until_async(
                lambda: sum(isinstance(event, evt.AgentJoined) for event in machine.received) == 2
            )
            job.controller.request_stop("SIGTERM", hard=True)

    run_scenario(tmp_path, machine, scenario)


def test_agent_being_admitted_when_the_job_ends_is_rejected(tmp_path: Path) -> None:
    """Regression: after an early Ctrl-C, the controller waited 30 s for an agent that was never told to stop."""
    machine = ScriptedMachine({evt.StopRequested: END})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async def admit(*_: Any) -> bool:
            job.controller.request_stop("SIGINT")
            await running
            return True

        job.controller._admission.admit = admit  # type: ignore[method-assign]
        async with connect(job.websocket_url, proxy=None) as socket:
            await send_hello(socket, HELLO, TOKEN)
            await asyncio.wait_for(socket.wait_closed(), 5)
            assert (socket.close_code, socket.close_reason) == CLOSE_JOB_ENDED

    run_scenario(tmp_path, machine, scenario)


def test_agent_being_welcomed_when_the_job_ends_is_told_to_stop(tmp_path: Path) -> None:
    machine = ScriptedMachine({evt.AgentJoined: END})  # before it has read its welcome

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            assert isinstance(await receive(socket), Stop)

    run_scenario(tmp_path, machine, scenario)


def test_agent_that_reconnects_after_the_end_is_told_to_stop(tmp_path: Path, clock: SimpleNamespace) -> None:
    """Regression: a resumed controller ended the job before a node of spares reconnected, and that node
    failed ten minutes later as if the job had been abandoned.
    """
    machine = ScriptedMachine({evt.StopRequested: END})
    machine.nodes_away = frozenset({HELLO.node, "gone for good"})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        job.controller.request_stop("SIGTERM")
        await wait_until_async(lambda: job.controller._end is not None)
        await asyncio.sleep(0.1)
        async with agent(job) as socket:
            stop = await receive(socket)
            assert isinstance(stop, Stop) and (stop.exit_code, stop.reason) == (5, "over")
        clock.now_s += RECONNECT_WAIT_S + 0.1
        await running

    run_scenario(tmp_path, machine, scenario)
