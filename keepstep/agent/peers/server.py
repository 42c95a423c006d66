"""The authenticated TCP listener for the workers and agents of other nodes.

An unauthenticated client costs one small frame, one HMAC and a connection for up to HELLO_TIMEOUT_S, and its
data is never parsed. `PeerAdmission` decides what an authenticated peer may do. TLS, if enabled, wraps the whole
connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
import time
from collections.abc import Callable
from typing import Any, Protocol

from keepstep.core.timeouts import HANDSHAKE_S_PER_RANK
from keepstep.errors import UsageError, WireError
from keepstep.wire.messages import PeerHello
from keepstep.wire.transport.address import format_address
from keepstep.wire.transport.framing import MAX_FRAME_BYTES, frame, pop_frame
from keepstep.wire.transport.handshake import MAX_GREETING_BYTES, ListenerHandshake

ROLES = ("store", "keep", "mirror", "agent")
HELLO_TIMEOUT_S = 10.0
# All workers of a job connect at once to the agent that hosts a generation's store. So each rank adds to
# these two limits, and to the time for a hello.
MAX_CONNECTIONS = 32_768
MAX_UNAUTHENTICATED = 4096
CONNECTIONS_PER_RANK = 4
BACKLOG = 4096
MAX_UNSENT_BYTES = 4 * MAX_FRAME_BYTES
WARNING_INTERVAL_S = 10.0

log = logging.getLogger(__name__)

Send = Callable[[bytes], None]


class PeerHandler(Protocol):
    """The handler of an authenticated connection."""

    def received(self, data: bytes) -> None:
        """Handle one frame. Raises WireError if this peer may not send it."""

    def closed(self) -> None: ...


class PeerAdmission(Protocol):
    """Admits authenticated peers and creates their sessions."""

    def rejection_reason(self, hello: PeerHello) -> str | None:
        """Return the reason to reject this peer, or None to accept it."""

    def handler_for(self, hello: PeerHello, send: Send) -> PeerHandler:
        """Create the connection's session. `send` queues one frame."""


class PeerListener:
    """Listens on `host` between `open` and `close`. `address` is published to other nodes."""

    def __init__(
        self,
        host: str,
        token: str,
        node: str,
        service: PeerAdmission,
        *,
        port: int = 0,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.address = ""
        self.token = token
        self.node = node
        self.service = service
        self.connections: set[PeerConnection] = set()
        self.unauthenticated = 0
        self.world_size = 0
        self.preferred_port = 0  # tried first if `port` is 0
        self._host = host
        self._port = port
        self._tls = tls
        self._server: asyncio.Server | None = None
        self._warned_s = float("-inf")

    async def open(self) -> None:
        """Start listening. Raises UsageError if the address is not local or the port is in use."""
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)
            family, kind, protocol, _, local = found[0]
            sock = socket.socket(family, kind, protocol)
            try:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                self._bind(sock, local)
                sock.setblocking(False)
                host, port = sock.getsockname()[:2]
                self.address = format_address(host, port)
                self._server = await loop.create_server(
                    lambda: PeerConnection(self), sock=sock, backlog=BACKLOG, ssl=self._tls
                )
            except BaseException:
                sock.close()
                raise
        except OSError as error:
            where = format_address(self._host, self._port) if self._port else self._host
            raise UsageError(
                f"this agent cannot listen on {where} for other nodes ({error.strerror or error}): "
                f"advertise a local address that they can reach{', or use another --peer-port' if self._port else ''}"
            ) from None

    def _bind(self, sock: socket.socket, local: tuple[Any, ...]) -> None:
        if self._port == 0 and self.preferred_port:
            with contextlib.suppress(OSError):  # the port has been taken
                sock.bind((local[0], self.preferred_port, *local[2:]))
                return
        sock.bind(local)

    def close(self) -> None:
        """Stop listening and abort all connections."""
        if self._server is not None:
            self._server.close()
        for connection in list(self.connections):
            connection.abort()

    def abort(self, unwanted: Callable[[PeerHello], bool]) -> None:
        """Abort the authenticated connections that match `unwanted`."""
        for connection in list(self.connections):
            if connection.hello is not None and unwanted(connection.hello):
                connection.abort()

    def warn(self, text: str) -> None:
        """Log a rate-limited warning, so that clients cannot flood the log."""
        if time.monotonic() - self._warned_s > WARNING_INTERVAL_S:
            self._warned_s = time.monotonic()
            log.warning("closed a connection from another node: %s", text)


class PeerConnection(asyncio.Protocol):
    """One connection. After authentication, frames go to the session for the role in its hello."""

    def __init__(self, listener: PeerListener) -> None:
        self.hello: PeerHello | None = None
        self._listener = listener
        self._transport: asyncio.Transport | None = None
        self._handler: PeerHandler | None = None
        self._buffer = bytearray()
        self._handshake = ListenerHandshake(listener.token, listener.node, listener.address, ROLES)
        self._deadline: asyncio.TimerHandle | None = None
        self._peer = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        listener = self._listener
        self._transport = transport
        listener.connections.add(self)
        listener.unauthenticated += 1
        for_ranks = CONNECTIONS_PER_RANK * listener.world_size
        if (
            listener.unauthenticated > MAX_UNAUTHENTICATED + for_ranks
            or len(listener.connections) > MAX_CONNECTIONS + for_ranks
        ):
            listener.warn(f"{len(listener.connections)} connections are too many")
            self.abort()
            return
        name = transport.get_extra_info("peername")
        self._peer = format_address(*name[:2]) if name else "unknown address"
        loop = asyncio.get_running_loop()
        limit_s = HELLO_TIMEOUT_S + HANDSHAKE_S_PER_RANK * listener.world_size
        self._deadline = loop.call_later(limit_s, self.abort)
        transport.write(self._handshake.banner)

    def connection_lost(self, error: Exception | None) -> None:
        self._listener.connections.discard(self)
        if self.hello is None:
            self._listener.unauthenticated -= 1
        if self._deadline is not None:
            self._deadline.cancel()
        if self._handler is not None:
            self._handler.closed()

    def abort(self) -> None:
        """Abort the connection."""
        if self._transport is not None:
            self._transport.abort()

    def send(self, data: bytes) -> None:
        """Queue one frame, or abort the connection if too much data is unsent."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if transport.get_write_buffer_size() > MAX_UNSENT_BYTES:
            self._listener.warn(f"{self._peer} has stopped reading")
            transport.abort()
            return
        transport.write(frame(data))

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        try:
            while self._transport is not None and not self._transport.is_closing():
                limit = MAX_FRAME_BYTES if self._handler is not None else MAX_GREETING_BYTES
                if (payload := pop_frame(self._buffer, limit)) is None:
                    return
                if self._handler is not None:
                    self._handler.received(payload)
                else:
                    self._on_hello(payload)
        except WireError as error:
            self._listener.warn(f"{self._peer}: {error}")
            self.abort()

    def _on_hello(self, greeting: bytes) -> None:
        listener = self._listener
        hello, reply, reason = self._handshake.answer(greeting, listener.service.rejection_reason)
        self.send(reply)
        if reason is not None:
            listener.warn(f"{self._peer} (worker {hello.worker} of {hello.node}): {reason}")
            assert self._transport is not None
            self._transport.close()  # flushes the reply first
            return
        listener.unauthenticated -= 1
        if self._deadline is not None:
            self._deadline.cancel()
        self.hello = hello
        self._handler = listener.service.handler_for(hello, self.send)
