"""Agent connections: ordering, reconnection, limits and authentication."""

from __future__ import annotations

import asyncio
import contextlib
import time
from pathlib import Path
from typing import Any

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from keepstep.controller.agents import batching, connection
from keepstep.controller.agents.connection import HEARTBEAT
from keepstep.controller.agents.heartbeats import Heartbeats
from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.types import Generation
from keepstep.wire.codec import encode
from keepstep.wire.messages import AgentHello, Stop
from tests.support.proofs import send_hello
from tests.support.waiting import wait_until_async
from tests.unit.controller.scripted import (
    END,
    HELLO,
    SPEC,
    TOKEN,
    Job,
    ScriptedMachine,
    agent,
    receive,
    run_scenario,
)


def test_actions_reach_the_agent_in_order_and_its_events_reach_the_machine(tmp_path: Path) -> None:
    generation = Generation(number=0, ranks=(4, 5), fresh=True)
    machine = ScriptedMachine(
        {
            evt.AgentJoined: (
                act.StartWorker(worker=4, node="n", slot=0, reason="first"),
                act.StandBy(worker=4, rehearse_rank=1),
                act.Announce(generation=generation, reason="begin"),
                act.KillWorker(worker=4, reason="fenced"),
                act.KillWorker(worker=99, reason="unknown to every node"),
                act.Release(workers=(4,)),
            ),
            evt.WorkerExited: END,
        }
    )

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            got = [await receive(socket) for _ in range(5)]
            assert [type(item) for item in got] == [
                act.StartWorker,
                act.StandBy,
                act.Announce,
                act.KillWorker,
                act.Release,
            ]
            assert got[2].generation == generation
            await socket.send(encode(evt.WorkerExited(worker=4, status=-9, first_evidence_s=-1.5)))
            assert await receive(socket) == Stop(hard=False, exit_code=5, reason="over")

    before_s = time.monotonic()
    run_scenario(tmp_path, machine, scenario)
    assert machine.received[0] == evt.AgentJoined(node="n", slots=3, workers=(), mirrors=())
    exited = machine.received[1]
    assert isinstance(exited, evt.WorkerExited) and (exited.worker, exited.status) == (4, -9)
    assert exited.first_evidence_s is not None
    assert before_s <= exited.first_evidence_s + 1.5 <= time.monotonic(), (
        "the age is converted to the controller's clock"
    )


def test_batched_reports_stay_in_order_with_other_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batching, "BATCHING_THRESHOLD", 0)
    steps = [evt.NodeProgressed(node="n", generation=0, published=n, steps={4: n}) for n in (1, 2)]
    exits = [evt.WorkerExited(worker=worker, status=-9) for worker in (5, 6)]
    machine = ScriptedMachine({evt.StopRequested: END})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            for event in (steps[0], exits[0], steps[1], exits[1]):
                await socket.send(encode(event))
            await wait_until_async(lambda: exits[1] in machine.received)
            job.controller.request_stop("SIGTERM", hard=True)

    run_scenario(tmp_path, machine, scenario)
    assert machine.received[1:5] == [steps[0], exits[0], steps[1], exits[1]]


def test_reconnected_agent_gets_only_new_messages_and_is_not_declared_lost(
    tmp_path: Path,
) -> None:
    # Messages from before the state machine saw the reconnection were meant for a previous, possibly dead,
    # agent.
    machine = ScriptedMachine(
        {
            evt.WorkerIdle: (act.StartWorker(worker=7, node="n", slot=1, reason="r"),),
            evt.AgentJoined: lambda event: [
                act.StartWorker(worker=8, node="n", slot=1, reason="r") for _ in event.workers
            ],
            evt.AgentLost: END,
            evt.StopRequested: END,
        }
    )

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job):
            pass
        await wait_until_async(lambda: len(machine.received) == 2)
        await job.controller._events.put(evt.WorkerIdle(worker=1, readiness="warm"))
        await wait_until_async(lambda: len(machine.received) == 3)
        async with agent(job, AgentHello(**{**_fields(HELLO), "workers": (8,)})) as socket:
            assert (await receive(socket)).worker == 8
            job.controller.request_stop("SIGTERM")
            assert isinstance(await receive(socket), Stop)

    run_scenario(tmp_path, machine, scenario)
    assert [type(event) for event in machine.received[:4]] == [
        *(evt.AgentJoined, evt.AgentDisconnected, evt.WorkerIdle, evt.AgentJoined)
    ]
    assert machine.received[3] == evt.AgentJoined(node="n", slots=3, workers=(8,), mirrors=())


def _fields(hello: AgentHello) -> dict[str, Any]:
    return {name: getattr(hello, name) for name in hello.__dataclass_fields__}


@pytest.mark.slow
def test_missed_and_resumed_heartbeats_are_reported(tmp_path: Path) -> None:
    machine = ScriptedMachine({evt.HeartbeatResumed: END})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            for _ in range(15):
                await asyncio.sleep(0.1)
                await socket.send(HEARTBEAT)
            assert not any(isinstance(event, evt.HeartbeatMissed) for event in machine.received)
            await wait_until_async(
                lambda: any(isinstance(event, evt.HeartbeatMissed) for event in machine.received)
            )
            await socket.send(HEARTBEAT)
            await running

    run_scenario(tmp_path, machine, scenario)
    silent = next(event for event in machine.received if isinstance(event, evt.HeartbeatMissed))
    assert silent.node == "n" and silent.silent_s > 1.0


@pytest.mark.slow
def test_blocked_event_loop_does_not_cause_missed_heartbeats(tmp_path: Path) -> None:
    machine = ScriptedMachine({evt.StopRequested: END})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            await wait_until_async(lambda: bool(machine.received))
            time.sleep(2.5)
            await socket.send(HEARTBEAT)
            await asyncio.sleep(0.3)
            job.controller.request_stop("SIGTERM")

    run_scenario(tmp_path, machine, scenario)
    assert not any(isinstance(event, evt.HeartbeatMissed) for event in machine.received)


def test_intervals_grow_with_the_number_of_agents() -> None:
    events: list[Any] = []
    links = {f"n{number}": connection.AgentLink(f"n{number}") for number in range(1000)}
    beats = Heartbeats(links, SPEC, events.append, 1.0)
    first, last = links["n0"], links["n999"]
    first.heartbeat_s, first._tasks = 0.25, (object(),)  # type: ignore[assignment]
    assert beats.welcome(last).heartbeat_s == 0.5 == first.heartbeat_s
    update = first._queue.get_nowait()
    assert (update.heartbeat_s, update.progress_s) == (0.5, 5.0)
    assert beats.welcome(last).heartbeat_s == 0.5 and first._queue.empty(), "sent only once"


@pytest.mark.slow
def test_agent_is_only_disconnected_when_its_queue_overflows(tmp_path: Path) -> None:
    flood = [act.StandBy(worker=4, rehearse_rank=1)] * (connection.MAX_WAITING_MESSAGES + 50)
    machine = ScriptedMachine(
        {
            evt.AgentJoined: (act.StartWorker(worker=4, node="n", slot=0, reason="r"),),
            evt.StateReceived: flood,
            evt.AgentDisconnected: END,
        }
    )

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job):
            await job.controller._events.put(
                evt.StateReceived(worker=4, generation=0, transfer_s=0.0, bytes=0, sources=())
            )
            await running

    run_scenario(tmp_path, machine, scenario)
    assert not any(isinstance(event, evt.AgentLost) for event in machine.received)


@pytest.mark.parametrize(
    ("first", "code", "expected"),
    [
        ((HELLO, "guess"), 4401, "token"),
        ((HELLO, ""), 4401, "token"),
        (encode(HELLO), 4401, "token"),
        (encode(AgentHello(**{**_fields(HELLO), "proof": TOKEN})), 4401, "token"),
        ((AgentHello(**{**_fields(HELLO), "version": 99}), TOKEN), 4400, "protocol 99"),
        (encode(evt.WorkerIdle(worker=1, readiness="warm")), 4400, "expected AgentHello"),
        (b"\x80\x04}.", 4400, "JSON"),
        (b"", 4400, "JSON"),
    ],
)
def test_invalid_first_message_is_rejected_with_the_reason(
    tmp_path: Path, first: bytes | tuple[AgentHello, str], code: int, expected: str
) -> None:
    machine = ScriptedMachine({evt.StopRequested: END})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with connect(job.websocket_url, proxy=None) as socket:
            await (socket.send(first) if isinstance(first, bytes) else send_hello(socket, *first))
            with pytest.raises(ConnectionClosed) as closed:
                await receive(socket)
        assert closed.value.rcvd is not None and closed.value.rcvd.code == code
        assert expected in closed.value.rcvd.reason and TOKEN not in closed.value.rcvd.reason
        job.controller.request_stop("SIGTERM")

    run_scenario(tmp_path, machine, scenario)
    assert [type(event) for event in machine.received] == [evt.StopRequested]


@pytest.mark.parametrize(
    "message",
    [
        encode(evt.StopRequested(signal="SIGTERM")),
        encode(evt.AgentLost(node="other", reason="")),
        encode(evt.PersistFailed(reason="")),
        encode(HELLO),
        b'{"type": "WorkerParked"}',
    ],
)
def test_forbidden_message_closes_the_connection(tmp_path: Path, message: bytes) -> None:
    machine = ScriptedMachine({evt.StopRequested: END, evt.AgentLost: ()})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            await socket.send(message)
            with pytest.raises(ConnectionClosed) as closed:
                await receive(socket)
            assert closed.value.rcvd is not None and closed.value.rcvd.code == 4400
        job.controller.request_stop("SIGINT")

    run_scenario(tmp_path, machine, scenario)
    assert [event.signal for event in machine.received if isinstance(event, evt.StopRequested)] == ["SIGINT"]


def test_oversized_message_closes_the_connection(tmp_path: Path) -> None:
    machine = ScriptedMachine({evt.StopRequested: END})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            with contextlib.suppress(ConnectionClosed):
                await socket.send(bytes((16 << 20) + 1))
            with pytest.raises(ConnectionClosed):
                await receive(socket)
        job.controller.request_stop("SIGINT")

    run_scenario(tmp_path, machine, scenario)


def test_new_connection_replaces_the_old_one(tmp_path: Path) -> None:
    machine = ScriptedMachine(
        {evt.WorkerIdle: (act.StartWorker(worker=3, node="n", slot=0, reason="r"),), evt.StopRequested: END}
    )

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as old, agent(job) as new:
            with pytest.raises(ConnectionClosed):
                await receive(old)
            await new.send(encode(evt.WorkerIdle(worker=1, readiness="warm")))
            assert (await receive(new)).worker == 3
            job.controller.request_stop("SIGINT")
            assert isinstance(await receive(new), Stop)

    run_scenario(tmp_path, machine, scenario)


def test_second_stop_during_shutdown_is_hard(tmp_path: Path) -> None:
    machine = ScriptedMachine({evt.StopRequested: END})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            job.controller.request_stop("SIGINT")
            assert await receive(socket) == Stop(hard=False, exit_code=5, reason="over")
            job.controller.request_stop("SIGINT", hard=True)
            assert await receive(socket) == Stop(hard=True, exit_code=5, reason="over")

    run_scenario(tmp_path, machine, scenario)
