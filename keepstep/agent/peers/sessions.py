"""Handlers for authenticated connections from other nodes: store access, state backups and agent requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from keepstep.agent.peers.backup_store import BackupStore
from keepstep.agent.peers.server import Send
from keepstep.agent.store import GenerationStore, StoreSession, encode_reply
from keepstep.errors import WireError
from keepstep.wire import chunks
from keepstep.wire.backup_frames import RecordSent, pack_ack, unpack_record
from keepstep.wire.codec import decode, encode
from keepstep.wire.messages import PeerFetch, PeerFetched, PeerReplayLog, PeerWelcome


class StoreHandler:
    """Serves this node's store to a remote worker that is connecting its process groups."""

    def __init__(self, store: GenerationStore, send: Send) -> None:
        self._session = StoreSession(store, lambda reply: send(encode_reply(reply)))

    def received(self, data: bytes) -> None:
        self._session.received(data)

    def closed(self) -> None:
        self._session.closed()


class BackupHandler:
    """Receives a remote worker's state records and acknowledges each one.

    A replacement downloads the chunks of a large record over the same kind of connection.
    """

    def __init__(
        self,
        worker: int,
        backups: BackupStore,
        send: Send,
        validate: Callable[[int, RecordSent], str | None],
        find_chunk: Callable[[int, bytes], bytes | None] = lambda rank, digest: None,
    ) -> None:
        self._worker = worker
        self._backups = backups
        self._send = send
        self._validate = validate
        self._find_chunk = find_chunk
        self._last = b""
        self._staged: set[chunks.Chunk] = set()  # held until the record that lists them arrives

    def received(self, data: bytes) -> None:
        if data.startswith(chunks.PUT):
            if (chunk := self._backups.chunks.add(data[1:])) is not None:
                self._staged.add(chunk)
        elif data.startswith(chunks.GET):
            self._send(self._find_chunk(*chunks.unpack_request(data)) or b"")
        else:
            self._keep(data)
            self._staged.clear()

    def _keep(self, data: bytes) -> None:
        record = unpack_record(data, self._last)
        reason = self._validate(self._worker, record)
        if reason is not None:
            raise WireError(f"worker {self._worker} sent a state record that is not its own: {reason}")
        self._last = record.payload
        self._send(pack_ack(record.sequence, self._backups.keep(self._worker, record)))

    def closed(self) -> None:
        self._staged.clear()


class AgentHandler:
    """Serves another agent's lookups, replay log backups and failover messages."""

    def __init__(
        self,
        fetch: Callable[[PeerFetch], PeerFetched],
        take: Callable[[PeerReplayLog], None],
        on_failover_message: Callable[[Any], Any],
        node: str,
        send: Send,
    ) -> None:
        self._fetch = fetch
        self._take = take
        self._on_failover_message = on_failover_message
        self._node = node
        self._send = send

    def received(self, data: bytes) -> None:
        message = decode(data)
        match message:
            case PeerFetch():
                self._send(encode(self._fetch(message)))
            case PeerReplayLog():
                self._take(message)
                self._send(encode(PeerWelcome(node=self._node)))
            case _:
                reply = self._on_failover_message(message)
                if isinstance(reply, asyncio.Task):
                    reply.add_done_callback(self._send_result)
                else:
                    self._send(encode(reply))

    def _send_result(self, reply: asyncio.Task[Any]) -> None:
        if not reply.cancelled():
            self._send(encode(reply.result()))

    def closed(self) -> None:
        pass
