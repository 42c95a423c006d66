"""The peer listener: binding, authentication, limits, fencing and TLS."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.peers import server as peer_server
from keepstep.agent.peers.client import CALL_FAILURES, call
from keepstep.errors import UsageError, WireError
from keepstep.wire.backup_frames import pack_record
from keepstep.wire.messages import (
    Fenced,
    PeerFetch,
    PeerFetched,
)
from keepstep.wire.transport import handshake
from keepstep.wire.transport.address import parse_address
from keepstep.wire.transport.framing import frame
from tests.support.certificates import Authority
from tests.unit.agent.peers.cluster import TOKEN, A, Caller, Cluster, Node, open_connection, record, run


def test_port_in_use_raises_a_clear_error(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        host, port = parse_address(nodes["a"].peers.address)
        second = peer_server.PeerListener(host, TOKEN, "b", nodes["a"].peers, port=port)
        with pytest.raises(
            UsageError, match=rf"cannot listen on {host}:{port} .* or use another --peer-port$"
        ):
            await second.open()

    run(tmp_path, scenario, "a")


def test_listener_binds_only_the_advertised_address(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        host, port = parse_address(nodes["b"].peers.address)
        assert host == "127.0.0.3"
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("127.0.0.2", port)

    run(tmp_path, scenario)


def test_non_local_address_raises_a_clear_error(tmp_path: Path) -> None:
    async def scenario() -> None:
        with pytest.raises(UsageError, match=r"cannot listen on 192\.0\.2\.1 for other nodes"):
            await Node("x", "192.0.2.1", tmp_path).peers.open()

    asyncio.run(scenario())


def test_unauthenticated_clients_are_dropped_and_others_are_served(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        address = nodes["a"].peers.address
        assert (await Caller.connect(address, token="wrong")).answer is None
        for junk in (b"GET / HTTP/1.0\r\n\r\n", b"\xff" * 8, frame(bytes(100)), frame(bytes(2049))):
            reader, writer = await open_connection(address)
            writer.write(junk)
            with contextlib.suppress(ConnectionError):
                await asyncio.wait_for(reader.read(), 10)  # the banner, then EOF
            writer.close()
        authenticated = await Caller.connect(address)
        assert type(authenticated.answer).__name__ == "PeerWelcome" and authenticated.answer.node == "a"

    run(tmp_path, scenario)


def test_client_without_a_hello_is_dropped_at_the_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_server, "HELLO_TIMEOUT_S", 0.1)

    async def scenario(nodes: Cluster) -> None:
        reader, _ = await open_connection(nodes["a"].peers.address)
        with contextlib.suppress(ConnectionError):
            assert len(await asyncio.wait_for(reader.read(), 10)) == handshake.BANNER_BYTES
        authenticated = await Caller.connect(nodes["a"].peers.address)
        await asyncio.sleep(0.3)
        assert await authenticated.ask(pack_record(record(1, A, b"x"), b"")) is not None

    run(tmp_path, scenario)


def test_unauthenticated_connections_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_server, "MAX_UNAUTHENTICATED", 2)

    async def scenario(nodes: Cluster) -> None:
        where = nodes["a"].peers.address
        unauthenticated = [await open_connection(where) for _ in range(2)]
        for reader, _ in unauthenticated:
            await reader.readexactly(handshake.BANNER_BYTES)
        late, _ = await open_connection(where)
        with contextlib.suppress(ConnectionError):
            assert await asyncio.wait_for(late.read(), 10) == b""
        unauthenticated[0][1].close()
        for _ in range(100):
            with contextlib.suppress(OSError, asyncio.IncompleteReadError):
                await Caller.connect(nodes["a"].peers.address)
                break
            await asyncio.sleep(0.02)
        else:
            raise AssertionError("a closed connection still counts towards the limit")

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"version": 1}, "uses protocol 1"),
        ({"to": "127.0.0.9:999"}, "the connection was relayed"),
        ({"role": "transfer"}, "does not serve the role transfer"),
        ({"worker": 0}, "worker 0 is not a member of generation 1"),
        ({"worker": 0, "role": "store"}, "worker 0 is not a member of generation 1"),
    ],
)
def test_rejected_peer_receives_the_reason(tmp_path: Path, fields: Any, reason: str) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes.announce(0, 0, 1)
        nodes.announce(1, 2, 1)
        rejected = await Caller.connect(nodes["a"].peers.address, **fields)
        assert isinstance(rejected.answer, Fenced) and reason in rejected.answer.reason
        assert await rejected.receive() is None

    run(tmp_path, scenario)


def test_fencing_closes_open_connections(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes.announce(0, 0, 1)
        fenced, stays = [await Caller.connect(nodes["a"].peers.address, worker=n) for n in (0, 1)]
        nodes.announce(1, 2, 1)
        assert await fenced.receive() is None
        assert await stays.ask(pack_record(record(1, A, b"x"), b"")) is not None

    run(tmp_path, scenario)


@pytest.mark.slow
def test_tls_encrypts_traffic_and_requires_a_client_certificate(tmp_path: Path) -> None:
    files, foreign = Authority(tmp_path / "ca").issue("node"), Authority(tmp_path / "other").issue("node")

    async def scenario(nodes: Cluster) -> None:
        nodes.announce(0, 0, 1, keepers={"a": "b"})
        address = nodes["b"].peers.address
        request = PeerFetch(what="record", rank=0)
        answer = await call(address, request, token=TOKEN, node="x", timeout_s=5, tls=files.client())
        assert answer == PeerFetched(data=None)
        for tls in (None, foreign.client(), bare_client(files.ca)):
            with pytest.raises(CALL_FAILURES):
                await call(address, request, token=TOKEN, node="x", timeout_s=0.5, tls=tls)

        seen = bytearray()  # all bytes that pass through the relay

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(ConnectionError):
                while data := await reader.read(1 << 16):
                    seen.extend(data)
                    writer.write(data)
            writer.close()

        async def between(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            beyond = await asyncio.open_connection(*parse_address(address))
            await asyncio.gather(relay(reader, beyond[1]), relay(beyond[0], writer))

        async with await asyncio.start_server(between, "127.0.0.9", 0) as wire:
            host, port = wire.sockets[0].getsockname()
            with pytest.raises(WireError, match="the connection was relayed"):
                await call(f"{host}:{port}", request, token=TOKEN, node="x", timeout_s=5, tls=files.client())
        assert len(seen) > 1000 and handshake.MAGIC not in seen and b"PeerHello" not in seen

    run(tmp_path, scenario, "a", "b", tls=files)


def bare_client(authority: str) -> ssl.SSLContext:
    """Return a context that trusts the authority but has no client certificate."""
    context = ssl.create_default_context(cafile=authority)
    context.check_hostname = False
    return context
