"""The Unix socket server for this node's workers.

A connection is accepted only if it presents the job's token *and* the kernel confirms that the peer is in the
worker's process group. A fetch needs only the token and the agent's user, since the token alone gives other nodes
the same answer. `Service` handles the messages.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from keepstep.agent.store import GenerationStore, StoreSession
from keepstep.agent.workers.liveness import detect_fatal_signal
from keepstep.errors import WireError
from keepstep.wire.codec import decode, encode
from keepstep.wire.memory import mirror_memory
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, Fetch, Fetched, Hello
from keepstep.wire.transport.agent_socket import abstract_address, peer_credentials
from keepstep.wire.transport.framing import MAX_FRAME_BYTES, frame, read_frame

HELLO_TIMEOUT_S = 10.0
FETCH_TIMEOUT_S = 60.0
MAX_CONNECTIONS = 1024
# A stopped or hung worker that does not read must not fill the agent's memory.
MAX_UNSENT_BYTES = 4 * MAX_FRAME_BYTES

log = logging.getLogger(__name__)


class WorkerConnection:
    """One worker's control connection. Sending never blocks."""

    def __init__(self, writer: asyncio.StreamWriter, worker: int, pid: int) -> None:
        self.worker = worker
        self.pid = pid
        self._writer = writer

    def send(self, message: object) -> None:
        """Queue a message, or abort the connection if too much data is unsent."""
        _write(self._writer, message)

    def close(self) -> None:
        self._writer.close()


class Service(Protocol):
    """Admits worker connections and handles their messages."""

    async def wait_for_start(self, worker: int) -> None:
        """Return once a worker that is being started is known."""

    def rejection_reason(self, hello: Hello, pid: int) -> str | None:
        """Return the reason why this process may not connect as that worker, or None to accept it."""

    def segment_descriptor(self, path: str) -> int | None:
        """Return the descriptor of the segment that was created at `path`, if its worker is still known."""

    def connected(self, link: WorkerConnection) -> None: ...

    def received(self, link: WorkerConnection, message: Any) -> None:
        """Handle a message. Raises WireError if a worker may not send it."""

    def fetch(self, request: Fetch, answer: Callable[[Fetched], None]) -> None:
        """Start a lookup for a process that need not be a worker."""

    def protocol_violated(self, worker: int, reason: str) -> None:
        """Handle a worker that sent an invalid message."""

    def disconnected(self, link: WorkerConnection) -> None: ...

    def dying(self, worker: int, pid: int, number: int) -> None:
        """Handle a process that has received a fatal signal and no longer executes, but has not exited yet."""


class WorkerSocket:
    """Listens at `path` and its abstract address until `close`. The directory must be private to its owner."""

    def __init__(self, path: Path, token: str, service: Service, store: GenerationStore) -> None:
        self.path = path
        self._token = token.encode()
        self._service = service
        self._store = store
        self._servers: dict[str, asyncio.Server] = {}  # by address
        self._writers: set[asyncio.StreamWriter] = set()

    async def open(self) -> None:
        """Start listening. Raises OSError, for example if the path exceeds the kernel's limit of 107 bytes."""
        # If a cleanup is running, `FileKeeper` restores the file.
        with contextlib.suppress(FileNotFoundError):
            await self.open_path()
        address = abstract_address(str(self.path))
        try:
            self._servers[address] = await asyncio.start_unix_server(self._serve, address)
        except OSError as error:
            log.warning("cannot listen at an abstract address, so workers depend on %s: %s", self.path, error)

    async def open_path(self) -> None:
        """Create the socket's file, at the start or after its removal. Connections stay open. Raises OSError."""
        address = str(self.path)
        if address in self._servers:
            self._servers.pop(address).close()
        try:
            self._servers[address] = await asyncio.start_unix_server(self._serve, address)
        except OSError as error:
            raise type(error)(f"cannot listen at {address}: {error}") from None
        os.chmod(address, 0o600)

    async def close(self) -> None:
        """Abort all connections and remove the socket."""
        for server in self._servers.values():
            server.close()
        for writer in list(self._writers):
            writer.transport.abort()
        with contextlib.suppress(OSError):
            self.path.unlink()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Other users can reach the abstract address, and must not use up the connections.
        is_foreign = peer_credentials(writer.get_extra_info("socket")).uid != os.getuid()
        if is_foreign or len(self._writers) >= MAX_CONNECTIONS:
            writer.transport.abort()
            return
        self._writers.add(writer)
        try:
            hello, pid = await self._authenticate(reader, writer)
            if hello is not None:
                serve = {
                    "control": self._serve_control,
                    "store": self._serve_store,
                    "pulse": self._serve_liveness,
                    "segment": self._serve_segment,
                    "fetch": self._serve_fetch,
                }[hello.role]
                await serve(hello, pid, reader, writer)
        except WireError as error:
            log.warning("closed a worker's connection: %s", error)
        except (ConnectionError, TimeoutError, asyncio.CancelledError):
            pass  # the peer disconnected or the agent is shutting down
        finally:
            self._writers.discard(writer)
            writer.close()

    async def _authenticate(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> tuple[Hello | None, int]:
        """Return the peer's Hello, or None if it is rejected, and its PID as reported by the kernel."""
        data = await asyncio.wait_for(read_frame(reader), HELLO_TIMEOUT_S)
        if data is None:
            raise ConnectionResetError  # the worker died before it sent anything
        hello = decode(data)
        if not isinstance(hello, Hello):
            raise WireError("the first message was not a Hello")
        pid = peer_credentials(writer.get_extra_info("socket")).pid
        await self._service.wait_for_start(hello.worker)
        reason = self._rejection_reason(hello, pid)
        if reason is None:
            return hello, pid
        log.warning("rejected a connection as worker %s from process %s: %s", hello.worker, pid, reason)
        _write(writer, Fenced(reason=reason))
        await writer.drain()
        return None, pid

    def _rejection_reason(self, hello: Hello, pid: int) -> str | None:
        if not hmac.compare_digest(hello.token.encode(), self._token):
            return "the token does not match this job's"
        if hello.version != PROTOCOL_VERSION:
            return f"the worker uses protocol {hello.version}, but this agent uses {PROTOCOL_VERSION}"
        return None if hello.role == "fetch" else self._service.rejection_reason(hello, pid)

    async def _serve_control(
        self, hello: Hello, pid: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        link = WorkerConnection(writer, hello.worker, pid)
        self._service.connected(link)
        try:
            while (data := await read_frame(reader)) is not None:
                try:
                    self._service.received(link, decode(data))
                except WireError as error:  # excludes a truncated frame, which indicates a crash
                    self._service.protocol_violated(hello.worker, str(error))
                    raise
        finally:
            self._service.disconnected(link)

    async def _serve_store(
        self, hello: Hello, pid: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        session = StoreSession(self._store, lambda reply: _write(writer, reply))
        try:
            while (data := await read_frame(reader)) is not None:
                session.received(data)
        finally:
            session.closed()

    async def _serve_segment(
        self, hello: Hello, pid: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        request = await asyncio.wait_for(read_frame(reader), HELLO_TIMEOUT_S)
        path = os.fsdecode(request or b"")
        descriptor = self._service.segment_descriptor(path)
        if descriptor is None:
            descriptor = mirror_memory.own_descriptor(path)
        if descriptor is not None:
            with writer.get_extra_info("socket").dup() as sock:
                socket.send_fds(sock, [b"\0"], [descriptor])

    async def _serve_fetch(
        self, hello: Hello, pid: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        data = await asyncio.wait_for(read_frame(reader), HELLO_TIMEOUT_S)
        request = decode(data or b"")
        if not isinstance(request, Fetch) or request.what != "journal":
            raise WireError("a fetch connection may only ask for a replay log")
        self._service.fetch(request, lambda reply: _write(writer, reply))
        await asyncio.wait_for(reader.read(1), FETCH_TIMEOUT_S)  # the peer closes once it has the reply

    async def _serve_liveness(
        self, hello: Hello, pid: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await reader.read(1)
        if (number := await detect_fatal_signal(pid)) is not None:
            self._service.dying(hello.worker, pid, number)


def _write(writer: asyncio.StreamWriter, message: object) -> None:
    if writer.transport.is_closing():
        return
    if writer.transport.get_write_buffer_size() > MAX_UNSENT_BYTES:
        log.warning("closed a worker's connection: the worker has stopped reading")
        writer.transport.abort()
        return
    try:
        writer.write(frame(encode(message)))
    except WireError as error:  # too large: fail this connection, not the one that triggered the reply
        log.warning("closed a worker's connection: %s", error)
        writer.transport.abort()
