"""Heartbeats and messages on an agent's connection to a real server."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from websockets.asyncio.client import ClientConnection

from keepstep.controller.agents.connection import HEARTBEAT, AgentLink
from keepstep.controller.api.stream import READ_BYTES
from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.wire.codec import encode
from tests.support.waiting import wait_until_async
from tests.unit.controller.scripted import END, Job, ScriptedMachine, agent, receive, run_scenario


def run_with_agent(
    folder: Path, scenario: Callable[[Job, ClientConnection, AgentLink], Awaitable[None]]
) -> None:
    async def connected(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            await wait_until_async(lambda: job.controller.nodes == ("n",) and bool(job.machine.received))
            await scenario(job, socket, job.controller._links["n"])
        job.controller.request_stop("SIGTERM", hard=True)

    run_scenario(folder, ScriptedMachine({evt.StopRequested: END}), connected)


def exits(job: Job) -> list[evt.Event]:
    return [event for event in job.machine.received if isinstance(event, evt.WorkerExited)]


def test_heartbeat_refreshes_the_link_without_an_event(tmp_path: Path) -> None:
    async def scenario(job: Job, socket: ClientConnection, link: AgentLink) -> None:
        sent_s = time.monotonic()
        await socket.send(HEARTBEAT)
        await wait_until_async(lambda: link.last_seen_s > sent_s)
        assert link.connected
        assert [type(event) for event in job.machine.received] == [evt.AgentJoined]

    run_with_agent(tmp_path, scenario)


def test_ping_is_not_a_heartbeat(tmp_path: Path) -> None:
    """An agent that can send but not receive stops its heartbeats, but may still send a ping."""

    async def scenario(job: Job, socket: ClientConnection, link: AgentLink) -> None:
        before_s = link.last_seen_s
        await (await socket.ping())
        assert link.last_seen_s == before_s

    run_with_agent(tmp_path, scenario)


@pytest.mark.parametrize("size", [0, 200, 3 * READ_BYTES])
def test_messages_between_heartbeats_arrive_intact_and_in_order(tmp_path: Path, size: int) -> None:
    events = [evt.WorkerExited(worker=number, status=1, phase=str(number) * size) for number in range(4)]

    async def scenario(job: Job, socket: ClientConnection, link: AgentLink) -> None:
        for event in events:
            data = encode(event)
            await socket.send(HEARTBEAT)
            await socket.send([data[:5], data[5:]] if event.worker % 2 else data)
        await wait_until_async(lambda: len(exits(job)) == len(events))
        assert exits(job) == events

    run_with_agent(tmp_path, scenario)


def test_time_spent_delivering_does_not_count_as_silence() -> None:
    link, delivered_s = AgentLink("n"), []

    async def blocked(link: AgentLink, event: evt.Event) -> None:
        await asyncio.sleep(0.05)
        delivered_s.append(time.monotonic())

    asyncio.run(link.deliver(evt.Ticked(), blocked))
    assert link.last_seen_s >= delivered_s[0]


def test_message_queued_just_before_a_drop_is_still_sent(tmp_path: Path) -> None:
    async def scenario(job: Job, socket: ClientConnection, link: AgentLink) -> None:
        release = act.Release(workers=(1,))
        link.send(encode(release))
        link.drop()
        assert await receive(socket) == release
        await wait_until_async(lambda: not link.connected)

    run_with_agent(tmp_path, scenario)
