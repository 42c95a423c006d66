"""Clock and link measurements, using the agents' request handlers over real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from keepstep.agent.peers.bandwidth import BandwidthService
from keepstep.agent.rpc import RpcHandlers
from keepstep.controller.diagnostics.bandwidth import measure_clocks, measure_link, measure_network
from keepstep.wire.messages import Answer, Ask
from keepstep.wire.transport.framing import frame
from keepstep.wire.transport.handshake import BANNER_BYTES, MAGIC
from keepstep.wire.transport.tls import TlsFiles
from tests.support.certificates import Authority
from tests.support.waiting import wait_until_async


class Nodes:
    """The agents' request handlers by node, without a controller connection."""

    def __init__(self, tls: TlsFiles | None = None, **addresses: str) -> None:
        self.questions = {node: RpcHandlers() for node in addresses}
        for node, address in addresses.items():
            BandwidthService(address, tls).answer(self.questions[node])
        self.busy: set[str] = set()

    @property
    def nodes(self) -> tuple[str, ...]:
        return tuple(self.questions)

    async def ask(self, node: str, what: str, about: Mapping[str, Any], timeout_s: float) -> Answer:
        return await self.questions[node].answer(Ask(request=1, what=what, about=about))


def test_each_node_of_the_ring_sends_and_receives_once() -> None:
    nodes = Nodes(a="127.0.0.1", b="127.0.0.2", c="127.0.0.3")
    links = asyncio.run(measure_network(nodes))
    assert {(link["from"], link["to"]) for link in links} == {("a", "b"), ("b", "c"), ("c", "a")}
    for link in links:
        assert link["detail"] == ""
        assert link["bytes_per_s"] > 1e6
        assert 0 < link["latency_s"] < 1


def test_single_node_has_no_links() -> None:
    assert asyncio.run(measure_network(Nodes(a="127.0.0.1"))) == []


def test_unreachable_node_is_reported_with_its_address() -> None:
    class Unreachable(Nodes):
        async def ask(self, node: str, what: str, about: Mapping[str, Any], timeout_s: float) -> Answer:
            if what == "link.listen":
                with socket.socket() as taken:
                    taken.bind(("127.0.0.1", 0))  # bound but not listening
                    listener = {"host": "127.0.0.1", "port": taken.getsockname()[1]}
                return Answer(request=1, ok=True, data=json.dumps(listener).encode())
            return await super().ask(node, what, about, timeout_s)

    link = asyncio.run(measure_link(Unreachable(a="127.0.0.1", b="127.0.0.2"), "a", "b"))
    assert link["bytes_per_s"] is None
    assert "cannot send to b (127.0.0.1 port" in link["detail"]
    assert "ConnectionRefusedError" in link["detail"]


def test_listener_serves_only_clients_with_the_secret() -> None:
    async def scenario() -> dict[str, Any]:
        nodes, secret = Nodes(a="127.0.0.1"), secrets.token_hex(32)
        listener = json.loads((await nodes.ask("a", "link.listen", {"secret": secret}, 5)).data)

        def unauthenticated_client() -> bytes:
            with socket.create_connection((listener["host"], listener["port"]), 5) as connection:
                assert len(connection.recv(BANNER_BYTES, socket.MSG_WAITALL)) == BANNER_BYTES
                connection.sendall(frame(bytes(100)))
                return connection.recv(1)

        assert await asyncio.to_thread(unauthenticated_client) == b""
        about = {**listener, "secret": secret, "bytes": 1 << 20, "seconds": 1.0}
        return json.loads((await nodes.ask("a", "link.send", about, 5)).data)

    assert asyncio.run(scenario())["bytes"] == 1 << 20


def test_listener_rejects_plaintext_when_the_job_uses_tls(tmp_path: Path) -> None:
    async def scenario() -> dict[str, Any]:
        tls, secret = Authority(tmp_path / "ca").issue("node"), "ab" * 32
        nodes = Nodes(tls, a="127.0.0.1", b="127.0.0.2")
        listener = json.loads((await nodes.ask("a", "link.listen", {"secret": secret}, 5)).data)

        def unauthenticated_client() -> bytes:
            """Connect with the secret but without a certificate."""
            with socket.create_connection((listener["host"], listener["port"]), 5) as connection:
                connection.sendall(bytes.fromhex(secret) + b".")
                with contextlib.suppress(ConnectionError):
                    return connection.recv(100)
                return b""

        assert MAGIC not in await asyncio.to_thread(unauthenticated_client)
        about = {**listener, "secret": secret, "bytes": 1 << 20, "seconds": 1.0}
        return json.loads((await nodes.ask("b", "link.send", about, 5)).data)

    assert asyncio.run(scenario())["bytes"] == 1 << 20


def test_listener_closes_after_a_measurement() -> None:
    async def scenario() -> None:
        nodes, secret = Nodes(a="127.0.0.1"), secrets.token_hex(32)
        listener = json.loads((await nodes.ask("a", "link.listen", {"secret": secret}, 5)).data)
        about = {**listener, "secret": secret, "bytes": 1, "seconds": 1.0}
        await nodes.ask("a", "link.send", about, 5)

        def is_closed() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex((listener["host"], listener["port"])) != 0

        await wait_until_async(is_closed, 10, "the listener to close")

    asyncio.run(scenario())


def test_clock_offset_is_within_its_reported_error() -> None:
    (clock,) = asyncio.run(measure_clocks(Nodes(a="127.0.0.1")))
    assert clock["detail"] == ""
    assert abs(clock["ahead_s"]) <= clock["error_s"] + 0.001
