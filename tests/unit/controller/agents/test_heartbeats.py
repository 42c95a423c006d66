"""Heartbeats and whole messages are known by their bytes where a frame may begin, and nowhere else."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest
import uvicorn
from uvicorn.server import ServerState
from websockets.client import ClientProtocol
from websockets.uri import parse_uri

from keepstep.controller.api import shortcut
from keepstep.controller.api.server import READ_BYTES, Config, _Protocol

HEARTBEAT = bytes([0x8A, 0x80, 1, 2, 3, 4])
NO_MASK = bytes(4)
MASK = b"\x05\x06\x07\x08"
URGENT = b"now"  # how a message begins that the listener takes at once


class Wire(asyncio.Transport):
    """Takes what the server writes."""

    def write(self, data: Any) -> None:
        pass

    def is_closing(self) -> bool:
        return False

    def close(self) -> None:
        pass

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass


def _long(size: int) -> bytes:
    return b"\xfe" + size.to_bytes(2) if size < 1 << 16 else b"\xff" + size.to_bytes(8)


def message(data: bytes, first: int = 0x82) -> bytes:
    """One frame as a client sends it."""
    size = bytes([0x80 | len(data)]) if len(data) < 126 else _long(len(data))
    masked = bytes(byte ^ MASK[place % 4] for place, byte in enumerate(data))
    return bytes([first]) + size + MASK + masked


def received(pieces: list[bytes], monkeypatch: pytest.MonkeyPatch) -> tuple[int, list[bytes], int]:
    """What comes of an agent's bytes: heartbeats, messages, and how often websockets was asked to look."""
    heard, messages, looked = 0, [], 0
    greeted = asyncio.Event()

    def beat() -> None:
        nonlocal heard
        heard += 1

    def told(data: bytes) -> bool:
        if data.startswith(URGENT):
            messages.append(data)
        return data.startswith(URGENT)

    async def agent(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "websocket.accept"})
        shortcut.take(scope, beat, told)
        greeted.set()
        while (event := await receive())["type"] == "websocket.receive":
            messages.append(event["bytes"])

    async def story() -> None:
        nonlocal looked
        config = Config(agent, log_config=None, lifespan="off", ws_ping_interval=None)
        config.load()
        protocol = _Protocol(config, ServerState(), {})
        protocol.connection_made(Wire())
        client = ClientProtocol(parse_uri("ws://localhost/agent"))
        client.send_request(client.connect())
        protocol.data_received(b"".join(client.data_to_send()))
        await greeted.wait()
        general = protocol.conn.receive_data

        def look(data: bytes) -> None:
            nonlocal looked
            looked += 1
            general(data)

        monkeypatch.setattr(protocol.conn, "receive_data", look)
        for piece in pieces:
            protocol.data_received(piece)
        protocol.connection_lost(None)
        await asyncio.gather(*protocol.tasks)

    asyncio.run(asyncio.wait_for(story(), 20))
    return heard, messages, looked


def test_a_heartbeat_that_comes_alone_takes_the_short_way(monkeypatch: pytest.MonkeyPatch) -> None:
    assert received([HEARTBEAT] * 3, monkeypatch) == (3, [], 0)


@pytest.mark.parametrize(
    ("pieces", "heartbeats", "messages"),
    [
        pytest.param([b"\x82\x86" + NO_MASK, HEARTBEAT], 0, [HEARTBEAT], id="a message that looks like one"),
        pytest.param([HEARTBEAT[:3], HEARTBEAT[3:], HEARTBEAT], 2, [], id="in two pieces, then whole"),
        pytest.param([HEARTBEAT + HEARTBEAT], 2, [], id="two at once"),
        pytest.param([b"\x82", b"\x81" + NO_MASK + b"x", HEARTBEAT], 1, [b"x"], id="after a message"),
    ],
)
def test_bytes_mean_what_they_mean_where_they_stand(
    pieces: list[bytes], heartbeats: int, messages: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert received(pieces, monkeypatch)[:2] == (heartbeats, messages)


@pytest.mark.parametrize("size", [3, 125, 126, 127, 128, 255, 256, 65535])
def test_messages_that_come_whole_can_be_taken_at_once(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    data = URGENT.ljust(size, b".")
    assert received([message(data), 3 * message(data)], monkeypatch) == (0, [data] * 4, 0)


@pytest.mark.parametrize(
    ("pieces", "messages"),
    [
        pytest.param([message(b"later")], [b"later"], id="of a kind that is not taken"),
        pytest.param([message(b"later"), message(b"now")], [b"later", b"now"], id="behind one that waits"),
        pytest.param([message(b"now")[:5], message(b"now")[5:]], [b"now"], id="in two pieces"),
        pytest.param(
            [message(b"now") + message(b"later")], [b"now", b"later"], id="behind one that is taken"
        ),
        pytest.param(
            [message(b"now") + message(b"now")[:7], message(b"now")[7:]], [b"now"] * 2, id="half of it"
        ),
        pytest.param([message(b"now", 0x02), message(b"!", 0x80)], [b"now!"], id="in two frames"),
        pytest.param([message(b"now" * 30000)], [b"now" * 30000], id="a long one"),
    ],
)
def test_every_other_message_goes_the_usual_way_and_in_order(
    pieces: list[bytes], messages: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, found, looked = received(pieces, monkeypatch)
    assert found == messages and looked


def test_asyncio_reads_no_more_at_once_than_we_say() -> None:
    """Else each heartbeat of six bytes has the kernel map a quarter of a megabyte."""
    sizes: list[int] = []

    class Pieces(_Protocol):
        def data_received(self, data: bytes) -> None:
            sizes.append(len(data))

    async def story() -> None:
        config = uvicorn.Config(lambda *_: None, log_config=None, lifespan="off")
        config.load()
        ours, theirs = socket.socketpair()
        with theirs:
            loop = asyncio.get_running_loop()
            await loop.connect_accepted_socket(lambda: Pieces(config, ServerState(), {}), ours)
            theirs.setblocking(False)
            await loop.sock_sendall(theirs, bytes(4 * READ_BYTES))
            while sum(sizes) < 4 * READ_BYTES:
                await asyncio.sleep(0.001)

    asyncio.run(asyncio.wait_for(story(), 20))
    assert max(sizes) <= READ_BYTES
