"""Limits on unauthenticated clients: message size, connection count and idle time."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from keepstep.controller.api import asgi as unauthenticated
from keepstep.controller.api.app import build_app
from keepstep.controller.api.server import Server, bind
from keepstep.core import events as evt
from keepstep.wire.codec import encode
from tests.support.certificates import Authority
from tests.support.waiting import wait_until_async
from tests.unit.controller.scripted import END, HELLO, Job, ScriptedMachine, agent, run_scenario


def run_with_stop(folder: Path, scenario: Callable[[Job], Awaitable[None]]) -> Job:
    async def wrapper(job: Job, running: asyncio.Task[int]) -> None:
        await scenario(job)
        job.controller.request_stop("SIGTERM", hard=True)

    return run_scenario(folder, ScriptedMachine({evt.StopRequested: END}), wrapper)[0]


async def idle_connection(job: Job) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection("127.0.0.1", int(job.server.url.rsplit(":", 1)[1]))


async def is_closed(reader: asyncio.StreamReader) -> bool:
    with contextlib.suppress(ConnectionError):
        return await asyncio.wait_for(reader.read(), 10) == b""
    return True


def test_size_limit_applies_only_before_authentication(tmp_path: Path) -> None:
    async def scenario(job: Job) -> None:
        async with connect(job.websocket_url, proxy=None) as client:
            with contextlib.suppress(ConnectionClosed):
                await client.send(os.urandom(unauthenticated.MAX_HELLO_BYTES + 1))
            with pytest.raises(ConnectionClosed) as closed:
                await client.recv()
            # Too big: RFC 6455, 7.4.1.
            assert closed.value.rcvd is not None and closed.value.rcvd.code == 1009
        async with agent(job) as authenticated:
            long = evt.WorkerExited(worker=4, status=1, phase="x" * unauthenticated.MAX_HELLO_BYTES)
            await authenticated.send(encode(long))
            await wait_until_async(lambda: long in job.machine.received)

    run_with_stop(tmp_path, scenario)


def test_connection_limit_counts_only_unauthenticated_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unauthenticated, "MAX_UNAUTHENTICATED", 2)

    async def scenario(job: Job) -> None:
        async with agent(job):
            waiting = [await idle_connection(job), await idle_connection(job)]
            await wait_until_async(lambda: len(job.server.unauthenticated) == 2)
            reader, writer = await idle_connection(job)
            assert await is_closed(reader)
            writer.close()
            for _, item in waiting:
                item.close()
            await wait_until_async(lambda: not job.server.unauthenticated)
            assert (await job.request("GET", "/api/status"))[0] == 200

    run_with_stop(tmp_path, scenario)


def test_incomplete_request_is_aborted_at_the_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unauthenticated, "REQUEST_TIMEOUT_S", 0.1)

    async def scenario(job: Job) -> None:
        async with agent(job) as authenticated:
            reader, writer = await idle_connection(job)
            writer.write(b"GET / HTTP/1.1\r\nHost: ")
            assert await is_closed(reader)
            writer.close()
            await authenticated.send(encode(evt.WorkerExited(worker=4, status=1)))
            await wait_until_async(
                lambda: any(isinstance(item, evt.WorkerExited) for item in job.machine.received)
            )

    run_with_stop(tmp_path, scenario)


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
            await socket.send(encode(HELLO))
            await socket.recv()
        await asyncio.sleep(1.2)
        await server.stop()

    run_with_stop(tmp_path, scenario)
    assert errors == []


def test_fragments_count_towards_the_first_message_limit(tmp_path: Path) -> None:
    async def scenario(job: Job) -> None:
        async with connect(job.websocket_url, proxy=None) as client:
            with contextlib.suppress(ConnectionClosed):
                await client.send(
                    [
                        bytes(unauthenticated.MAX_HELLO_BYTES // 2),
                        bytes(unauthenticated.MAX_HELLO_BYTES // 2 + 1),
                    ]
                )
            with pytest.raises(ConnectionClosed) as closed:
                await client.recv()
            assert closed.value.rcvd is not None and closed.value.rcvd.code == 1009
        await wait_until_async(lambda: not job.server.unauthenticated)

    run_with_stop(tmp_path, scenario)
