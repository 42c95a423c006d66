"""Admission to the standalone collector, over real WebSockets."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from starlette.applications import Starlette
from starlette.routing import WebSocketRoute
from websockets.asyncio.client import connect

from keepstep.agent.control.client import challenge_of
from keepstep.controller.api.server import Server, bind
from keepstep.errors import KeepstepError
from keepstep.launcher.monitor import enrolment as enrolment_module
from keepstep.launcher.monitor.enrolment import Enrolment
from keepstep.launcher.monitor.protocol import PATH, MonitorHello, pack, unpack
from keepstep.wire.transport.auth import MONITORED_HOST, prove, read_token

TOKEN = "t" * 32


def hello(token=TOKEN, **changes):
    """Return a function that makes the hello for a challenge."""
    fields = {"host": "b", "session": "1", **changes}
    return lambda challenge: MonitorHello(proof=prove(token, challenge, MONITORED_HOST), **fields).encode()


def run(scenario):
    """Call `scenario(enrolment, join)`. `join(message)` returns the socket and the collector's answer."""

    async def main():
        enrolment = Enrolment(TOKEN, "a", lambda text, level: None)
        server = Server(Starlette(routes=[WebSocketRoute(PATH, enrolment.serve)]), bind("127.0.0.1", 0))
        server.start()
        async with contextlib.AsyncExitStack() as stack, asyncio.timeout(60):
            stack.push_async_callback(server.stop)

            async def join(message):
                url = server.url.replace("http", "ws") + PATH
                socket = await stack.enter_async_context(connect(url, proxy=None))
                await socket.send(message(challenge_of(socket)) if callable(message) else message)
                return socket, await socket.recv()

            await scenario(enrolment, join)

    asyncio.run(main())


def test_bad_hellos_are_rejected_with_the_reason():
    async def scenario(enrolment, join):
        for message, reason in [
            (hello(token="wrong"), "wrong token"),
            (hello(token=read_token(TOKEN)), "read-only"),
            (hello(version=99), "same version"),
            (hello(host="a"), "in use by the collector"),
            *((bad, "not a valid hello") for bad in (hello(host="\x1b[2J"), hello(session=1), "[]", b"\0")),
        ]:
            assert reason in (await join(message))[1]
        assert enrolment.hosts() == ["a"]

    run(scenario)


def test_name_is_rejected_only_while_its_holder_answers(monkeypatch):
    async def scenario(enrolment, join):
        first, _ = await join(hello())
        second = asyncio.create_task(join(hello(session="2")))
        await first.send(await first.recv())
        assert "the name b is in use by the host at 127.0.0.1" in (await second)[1]
        monkeypatch.setattr(enrolment_module, "LIVENESS_TIMEOUT_S", 0.01)
        assert (await join(hello(session="3")))[1] == ""
        await first.wait_closed()
        assert enrolment.hosts() == ["a", "b"]

    monkeypatch.setattr(enrolment_module, "LIVENESS_TIMEOUT_S", 60)
    run(scenario)


def test_failed_or_malformed_answer_fails_the_exchange():
    async def scenario(enrolment, join):
        socket, _ = await join(hello())
        exchange = asyncio.create_task(enrolment.exchange("b", b"plan"))
        await socket.send(pack(unpack(await socket.recv())[0], b"no prober", failed=True))
        with pytest.raises(KeepstepError, match="no prober"):
            await exchange
        exchange = asyncio.create_task(enrolment.exchange("b", b"plan"))
        await socket.recv()
        await socket.send(b"?")
        with pytest.raises(KeepstepError, match="not connected"):
            await exchange
        assert enrolment.hosts() == ["a", "b"], "a lost host stays listed"

    run(scenario)
