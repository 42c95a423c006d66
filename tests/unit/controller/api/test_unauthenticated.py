"""Limits on unauthenticated clients: message size, connection count and idle time."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from keepstep.controller.api import asgi as unauthenticated
from keepstep.controller.api import server as listener
from keepstep.controller.api.app import build_app
from keepstep.controller.api.server import Server, bind
from keepstep.controller.api.stream import MAX_UNAUTHENTICATED_BYTES
from keepstep.core import events as evt
from keepstep.wire.codec import encode
from tests.support.certificates import Authority
from tests.support.proofs import send_hello
from tests.support.waiting import wait_until_async
from tests.unit.controller.scripted import END, HELLO, TOKEN, Job, ScriptedMachine, agent, run_scenario


def run_with_stop(folder: Path, scenario: Callable[[Job], Awaitable[None]]) -> Job:
    async def wrapper(job: Job, running: asyncio.Task[int]) -> None:
        await scenario(job)
        job.controller.request_stop("SIGTERM", hard=True)

    return run_scenario(folder, ScriptedMachine({evt.StopRequested: END}), wrapper)[0]


async def idle_connection(job: Job) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Send one byte, because the kernel holds back a connection without any."""
    reader, writer = await asyncio.open_connection("127.0.0.1", int(job.server.url.rsplit(":", 1)[1]))
    writer.write(b"G")
    return reader, writer


async def is_closed(reader: asyncio.StreamReader) -> bool:
    with contextlib.suppress(ConnectionError):
        return await asyncio.wait_for(reader.read(), 10) == b""
    return True


def test_size_limit_applies_only_before_authentication(tmp_path: Path) -> None:
    async def scenario(job: Job) -> None:
        async with connect(job.websocket_url, proxy=None) as client:
            with contextlib.suppress(ConnectionClosed):
                await client.send(os.urandom(MAX_UNAUTHENTICATED_BYTES + 1))
            with pytest.raises(ConnectionClosed) as closed:
                await client.recv()
            # Too big: RFC 6455, 7.4.1.
            assert closed.value.rcvd is not None and closed.value.rcvd.code == 1009
        async with agent(job) as authenticated:
            long = evt.WorkerExited(worker=4, status=1, phase="x" * MAX_UNAUTHENTICATED_BYTES)
            await authenticated.send(encode(long))
            await wait_until_async(lambda: long in job.machine.received)

    run_with_stop(tmp_path, scenario)


@pytest.mark.parametrize("limit", ["connections", "open files"])
def test_oldest_client_makes_room_at_the_limit_and_agents_do_not_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(listener, "MIN_STAY_S", 0.0)
    monkeypatch.setattr(unauthenticated, "REQUEST_TIMEOUT_S", 600.0)
    if limit == "connections":
        monkeypatch.setattr(listener, "MAX_CLIENTS", 2)
    else:
        monkeypatch.setattr(listener.resource, "getrlimit", lambda _: (4, 4))

    async def scenario(job: Job) -> None:
        async with agent(job) as first:
            waiting = [await idle_connection(job), await idle_connection(job)]
            await wait_until_async(lambda: len(job.server.unauthenticated) == 2)
            async with agent(job, replace(HELLO, node="second")):
                assert await is_closed(waiting[0][0])
                assert (await job.request("GET", "/api/status"))[0] == 200
                assert len(job.server.unauthenticated) >= 1 and not waiting[1][0].at_eof()
                await (await first.ping())
            for _, writer in waiting:
                writer.close()

    run_with_stop(tmp_path, scenario)


def test_new_client_waits_while_all_others_are_young(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "MIN_STAY_S", 600.0)
    monkeypatch.setattr(listener, "MAX_CLIENTS", 1)

    async def scenario(job: Job) -> None:
        reader, writer = await idle_connection(job)
        await wait_until_async(lambda: len(job.server.unauthenticated) == 1)
        asking = asyncio.create_task(job.request("GET", "/api/job"))
        assert not (await asyncio.wait([asking], timeout=0.1))[0]
        writer.write(b"ET / HTTP/1.0\r\n\r\n")
        assert b" 401 " in await reader.read()
        assert (await asking)[0] == 200
        writer.close()

    run_with_stop(tmp_path, scenario)


def test_incomplete_request_is_aborted_at_the_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unauthenticated, "REQUEST_TIMEOUT_S", 0.1)

    async def scenario(job: Job) -> None:
        async with agent(job) as authenticated:
            reader, writer = await idle_connection(job)
            writer.write(b"ET / HTTP/1.1\r\nHost: ")
            assert await is_closed(reader)
            writer.close()
            await authenticated.send(encode(evt.WorkerExited(worker=4, status=1)))
            await wait_until_async(
                lambda: any(isinstance(item, evt.WorkerExited) for item in job.machine.received)
            )

    run_with_stop(tmp_path, scenario)


@pytest.mark.slow
def test_request_deadline_after_a_tls_disconnect_raises_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the deadline fired after the agent had disconnected and logged a traceback."""
    monkeypatch.setattr(unauthenticated, "REQUEST_TIMEOUT_S", 1.0)
    files = Authority(tmp_path / "tls").issue("node")
    errors: list[str] = []

    async def scenario(job: Job) -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(str(context)))
        server = Server(build_app(job.controller), bind("127.0.0.1", 0), tls=files)
        server.start()
        url = server.url.replace("http", "ws", 1) + "/agent"
        async with connect(url, proxy=None, ssl=files.client()) as socket:
            await send_hello(socket, HELLO, TOKEN)
            await socket.recv()
        await asyncio.sleep(1.2)
        await server.stop()

    run_with_stop(tmp_path, scenario)
    assert errors == []


@pytest.mark.slow
def test_fragments_count_towards_the_first_message_limit(tmp_path: Path) -> None:
    async def scenario(job: Job) -> None:
        async with connect(job.websocket_url, proxy=None) as client:
            with contextlib.suppress(ConnectionClosed):
                await client.send(
                    [
                        bytes(MAX_UNAUTHENTICATED_BYTES // 2),
                        bytes(MAX_UNAUTHENTICATED_BYTES // 2 + 1),
                    ]
                )
            with pytest.raises(ConnectionClosed) as closed:
                await client.recv()
            assert closed.value.rcvd is not None and closed.value.rcvd.code == 1009
        await wait_until_async(lambda: not job.server.unauthenticated)

    run_with_stop(tmp_path, scenario)


def test_frames_before_the_hello_are_limited(tmp_path: Path) -> None:
    async def scenario(job: Job) -> None:
        async with connect(job.websocket_url, proxy=None) as client:
            client.transport.write(b"\x89\x80\0\0\0\0" * 100)  # empty pings
            with pytest.raises(ConnectionClosed) as closed:
                await client.recv()
            assert closed.value.rcvd is not None and closed.value.rcvd.code == 1009

    run_with_stop(tmp_path, scenario)
