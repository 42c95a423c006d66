"""A cluster of peer services on loopback addresses, for tests with real sockets."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

from keepstep.agent.config import AgentConfig
from keepstep.agent.peers.service import PeerService
from keepstep.agent.store import GenerationStore
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.core.actions import Announce
from keepstep.core.types import Generation
from keepstep.wire.backup_frames import RecordSent
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.messages import (
    PROTOCOL_VERSION,
    Fetch,
    Fetched,
    PeerHello,
)
from keepstep.wire.transport.address import parse_address
from keepstep.wire.transport.framing import read_frame, write_frame
from keepstep.wire.transport.handshake import BANNER_BYTES, CallerHandshake
from keepstep.wire.transport.tls import TlsFiles

TOKEN = "t" * 32
OPENED: list[asyncio.StreamWriter] = []
A, B = "a" * 32, "b" * 32


class Node:
    """One agent's peer service. It has no worker processes, so tests create the segments."""

    def __init__(self, name: str, host: str, folder: Path, tls: TlsFiles | None = None) -> None:
        self.name = name
        self.segments: dict[int, WorkerSegment] = {}
        self.membership = AnnouncedMembership()
        self.store = GenerationStore()
        config = AgentConfig(
            controller_url="ws://127.0.0.1:1/agent",
            token=TOKEN,
            node=name,
            slots=1,
            run_dir=folder,
            advertise=host,
            tls=tls,
        )
        self.peers = PeerService(config, self.membership, self.store, self.segments.get, lambda: 0)
        self.peers.world_size = 2
        self._folder = folder

    def segment(self, worker: int) -> WorkerSegment:
        segment = self.segments[worker] = WorkerSegment.create(
            str(self._folder / f"segment-{worker}"), worker, 1 << 16
        )
        return segment

    async def fetch(self, worker: int, what: Any, rank: int, lineage: str = "", **fields: Any) -> Fetched:
        answer: asyncio.Future[Fetched] = asyncio.get_running_loop().create_future()
        self.peers.fetch(
            worker, Fetch(request=1, what=what, rank=rank, lineage=lineage, **fields), answer.set_result
        )
        return await asyncio.wait_for(answer, 10)


async def open_connection(address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a connection that is closed with the test's cluster."""
    reader, writer = await asyncio.open_connection(*parse_address(address))
    OPENED.append(writer)
    return reader, writer


class Cluster(dict[str, Node]):
    """Nodes by name."""

    def announce(self, number: int, *ranks: int, lost: str = "", **fields: Any) -> None:
        """Announce a generation to all nodes. By default, each node is backed up on the next one."""
        names = [name for name in self if name != lost]
        keepers = fields.pop("keepers", dict(zip(names, names[1:] + names[:1], strict=True)))
        peers = {name: self[name].peers.address for name in self} | fields.pop("peers", {})
        more = {
            name: fields.pop(name, {}) for name in ("second_keepers", "mirrors", "hosts", "former_mirrors")
        }
        more["fresh_since"] = fields.pop("fresh_since", 0)
        generation = Generation(number=number, ranks=ranks, **fields)
        for name in names:
            node = self[name]
            announce = Announce(generation=generation, reason="test", peers=peers, keepers=keepers, **more)
            assert node.membership.accept(announce)
            node.store.announce(number)
            node.peers.announce(announce)


@contextlib.asynccontextmanager
async def cluster(folder: Path, *names: str, tls: TlsFiles | None = None) -> AsyncIterator[Cluster]:
    created = Cluster()
    for number, name in enumerate(names):
        (folder / name).mkdir()
        created[name] = Node(name, f"127.0.0.{number + 2}", folder / name, tls)
        await created[name].peers.open()
    try:
        yield created
    finally:
        for writer in OPENED:
            writer.close()
        await asyncio.gather(*(writer.wait_closed() for writer in OPENED), return_exceptions=True)
        OPENED.clear()
        for node in created.values():
            await node.peers.close()
            for segment in node.segments.values():
                segment.close()


def run(
    folder: Path, scenario: Callable[[Cluster], Awaitable[None]], *names: str, tls: TlsFiles | None = None
) -> None:
    async def wrapped() -> None:
        async with cluster(folder, *(names or ("a", "b", "c")), tls=tls) as nodes:
            await scenario(nodes)

    asyncio.run(wrapped())


class Caller:
    """A remote worker or agent that has sent its hello."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, answer: Any) -> None:
        self.reader, self.writer, self.answer = reader, writer, answer

    @classmethod
    async def connect(cls, address: str, token: str = TOKEN, **fields: Any) -> Caller:
        reader, writer = await open_connection(address)
        banner = await reader.readexactly(BANNER_BYTES)
        hello = {
            "version": PROTOCOL_VERSION,
            "node": "x",
            "to": address,
            "role": "keep",
            "worker": 1,
        } | fields
        handshake = CallerHandshake(token, banner, PeerHello(**hello))
        await write_frame(writer, handshake.greeting)
        data = await asyncio.wait_for(read_frame(reader), 10)
        answer = None if data is None else handshake.verify(data)
        return cls(reader, writer, answer)

    async def ask(self, data: bytes) -> bytes | None:
        await write_frame(self.writer, data)
        return await self.receive()

    async def receive(self) -> bytes | None:
        with contextlib.suppress(ConnectionError):
            return await asyncio.wait_for(read_frame(self.reader), 10)
        return None


def record(step: int, lineage: str, payload: bytes, **fields: Any) -> RecordSent:
    values: dict[str, Any] = {"sequence": step, "rank": 1, "generation": 0, "kind": "gate"}
    return RecordSent(step=step, lineage=lineage, payload=payload, **(values | fields))
