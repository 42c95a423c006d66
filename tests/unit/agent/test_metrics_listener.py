"""The metrics listener's authentication, routing and limits."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from keepstep.agent import metrics_listener
from keepstep.agent.metrics_listener import MetricsAddress, MetricsListener
from keepstep.errors import UsageError
from keepstep.wire.transport.auth import read_token
from tests.support.waiting import wait_until_async

TOKEN = "the job's own token, long enough"


async def ask(port: int, request: str, token: str | None = TOKEN) -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    shown = "" if token is None else f"Authorization: Bearer {token}\r\n"
    writer.write(f"{request} HTTP/1.1\r\nHost: x\r\n{shown}\r\n".encode())
    answer = await asyncio.wait_for(reader.read(), 10)
    writer.close()
    return answer.decode()


def with_listener(scenario: Callable[[int], Awaitable[None]], *, open_to_all: bool = False) -> None:
    async def run() -> None:
        address = MetricsAddress(port=0, open=open_to_all)
        listener = MetricsListener(address, TOKEN, lambda: b"keepstep_x 1\n", "text/plain; version=0.0.4")
        running = asyncio.create_task(listener.run())
        async with asyncio.timeout(20):
            await wait_until_async(lambda: listener.url)
            await scenario(int(listener.url.rsplit(":", 1)[1].partition("/")[0]))
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    asyncio.run(run())


def test_listener_requires_a_token_and_serves_only_metrics() -> None:
    async def scenario(port: int) -> None:
        for token in (TOKEN, read_token(TOKEN)):
            answer = await ask(port, "GET /metrics", token)
            assert answer.startswith("HTTP/1.1 200") and answer.endswith("keepstep_x 1\n")
        for token in (None, "", "wrong", TOKEN[:-1]):
            assert (await ask(port, "GET /metrics", token)).startswith("HTTP/1.1 401")
        assert (await ask(port, "GET /")).startswith("HTTP/1.1 404")
        assert (await ask(port, "POST /metrics")).startswith("HTTP/1.1 405")
        assert "keepstep_x" not in await ask(port, "HEAD /metrics")
        assert (await ask(port, "GET / /metrics")).startswith("HTTP/1.1 400")

    with_listener(scenario)


def test_open_listener_needs_no_token_on_loopback() -> None:
    async def scenario(port: int) -> None:
        assert (await ask(port, "GET /metrics", None)).startswith("HTTP/1.1 200")

    with_listener(scenario, open_to_all=True)


@pytest.mark.slow
def test_slow_and_oversized_requests_do_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics_listener, "REQUEST_TIMEOUT_S", 0.5)

    async def scenario(port: int) -> None:
        slow = [await asyncio.open_connection("127.0.0.1", port) for _ in range(8)]
        assert (await ask(port, "GET /metrics")).startswith("HTTP/1.1 200")
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /metrics HTTP/1.1\r\nX: " + b"y" * 200_000)
        try:
            assert await asyncio.wait_for(reader.read(), 10) == b""
        except ConnectionResetError:
            pass
        for reader, writer in slow:
            assert await asyncio.wait_for(reader.read(), 10) == b"", "closed at the deadline"
            writer.close()

    with_listener(scenario)


def test_connections_beyond_the_limit_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics_listener, "MAX_CONNECTIONS", 2)
    monkeypatch.setattr(metrics_listener, "REQUEST_TIMEOUT_S", 600.0)

    async def scenario(port: int) -> None:
        streams = [await asyncio.open_connection("127.0.0.1", port) for _ in range(3)]
        assert await streams[2][0].read() == b""
        streams[1][1].write(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
        assert (await streams[1][0].read()).startswith(b"HTTP/1.1 401")
        for _, writer in streams:
            writer.close()

    with_listener(scenario)


def test_port_in_use_raises_a_clear_error() -> None:
    async def scenario(port: int) -> None:
        second = MetricsListener(MetricsAddress(port=port), TOKEN, lambda: b"", "text/plain")
        with pytest.raises(UsageError, match=f"--metrics-port {port} on 127.0.0.1 is in use"):
            await second.run()

    with_listener(scenario)
