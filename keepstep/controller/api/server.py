"""The controller's listening socket, plain or TLS, served by uvicorn.

Also limits unauthenticated clients: their number, the time until their first request, and the size of their first
WebSocket message. `keepstep.agent.peers.server` applies similar limits on the agents. Authorization is in `app`; the
timeout for an agent's hello is in `keepstep.controller.agents.connection`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import socket
import time
from collections.abc import Generator
from typing import Any

import uvicorn
from starlette.applications import Starlette
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from uvicorn.server import ServerState
from websockets.exceptions import InvalidState
from websockets.frames import CloseCode
from websockets.protocol import State
from websockets.server import ServerProtocol

from keepstep.controller.agents.connection import ON_AUTHENTICATED
from keepstep.errors import UsageError
from keepstep.wire.address import format_address
from keepstep.wire.framing import MAX_FRAME_BYTES
from keepstep.wire.tls import TlsFiles

BACKLOG = 1024
# Size of the shared read buffer. By default asyncio allocates 256 KiB per read, and the resulting mmap and munmap
# cost ten times as much as reading a heartbeat.
READ_BYTES = 64 << 10
# Pings only close dead connections eventually. Failure detection uses the agents' heartbeats.
PING_S = 60.0
MAX_UNAUTHENTICATED = 4096
REQUEST_TIMEOUT_S = 10.0
MAX_HELLO_BYTES = 64 << 10  # an agent's hello lists its workers
_MAX_FRAME_HEADER_BYTES = 14  # RFC 6455, section 5.2
_STOP_TIMEOUT_S = 3
_POLL_S = 0.2


def bind(host: str, port: int) -> socket.socket:
    """Return a listening socket on the first local address of `host`, trying loopback addresses last.

    Raises UsageError if `host` has no local address or the port is unavailable.
    """
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError:
        raise UsageError(f"cannot listen on {host}: not an IP address or a resolvable host name") from None
    candidates = dict.fromkeys((family, address) for family, _, _, _, address in found)
    for family, address in sorted(candidates, key=lambda item: _is_loopback(str(item[1][0]))):
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(address)
            sock.listen(BACKLOG)
        except OSError as error:
            sock.close()
            if error.errno == errno.EADDRNOTAVAIL:
                continue  # not local, but the name may resolve to other addresses
            if error.errno == errno.EADDRINUSE:
                raise UsageError(f"port {port} on {host} is in use: choose another") from None
            raise UsageError(f"cannot listen on {host} port {port}: {error.strerror}") from None
        return sock
    shown = ", ".join(str(address[0]) for _, address in candidates)
    what = f"{host} ({shown})" if shown != host else host
    raise UsageError(f"cannot listen on {what}: not an address of this machine")


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback


class Config(uvicorn.Config):
    """uvicorn's configuration, plus the state that one server's connections share."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.unauthenticated: set[asyncio.BaseTransport] = set()
        self.read_buffer = memoryview(bytearray(READ_BYTES))


class HttpProtocol(H11Protocol):
    """The initial protocol of every connection. Limits how many may be open and how long they may stay idle."""

    config: Config
    _deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        unauthenticated = self.config.unauthenticated
        if len(unauthenticated) >= MAX_UNAUTHENTICATED:
            transport.abort()
            return
        unauthenticated.add(transport)
        self._deadline = self.loop.call_later(REQUEST_TIMEOUT_S, self._abort_if_idle)

    def connection_lost(self, exc: Exception | None) -> None:
        self.config.unauthenticated.discard(self.transport)
        if self._deadline is not None:
            self._deadline.cancel()
        super().connection_lost(exc)

    def _abort_if_idle(self) -> None:
        """Abort the connection unless it has sent a request or was upgraded to a WebSocket."""
        closed = self.transport.is_closing()  # get_protocol() fails on a closed TLS transport
        if self.cycle is None and not closed and self.transport.get_protocol() is self:
            self.transport.abort()


class WebSocketProtocol(asyncio.BufferedProtocol):
    """Forwards to uvicorn's WebSocket protocol, and limits the bytes that an unauthenticated client may send.

    uvicorn has one message size limit for all connections, and agents need a large one. The application lifts the
    limit here by calling `scope["state"][ON_AUTHENTICATED]()`.
    """

    _transport: asyncio.Transport

    def __init__(self, config: Config, server_state: ServerState, app_state: dict[str, Any]) -> None:
        self._config = config
        self._bytes_left: int | None = MAX_HELLO_BYTES + _MAX_FRAME_HEADER_BYTES
        state = {**app_state, ON_AUTHENTICATED: self._on_authenticated}
        self._inner = WebSocketsSansIOProtocol(config=config, server_state=server_state, app_state=state)

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._transport = transport
        self._inner.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._config.unauthenticated.discard(self._transport)
        self._inner.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Forward the upgrade request, which uvicorn passes in directly. Later data arrives in `buffer_updated`."""
        self._inner.data_received(data)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._config.read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self._bytes_left is not None:
            self._bytes_left -= nbytes
            if self._bytes_left < 0:
                self._close_too_big()
                return
        self._inner.data_received(bytes(self._config.read_buffer[:nbytes]))

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    def _on_authenticated(self) -> None:
        self._bytes_left = None
        self._config.unauthenticated.discard(self._transport)

    def _close_too_big(self) -> None:
        if self._transport.is_closing():
            return
        closer = ServerProtocol(state=State.OPEN)
        closer.send_close(
            CloseCode.MESSAGE_TOO_BIG, f"the first message is limited to {MAX_HELLO_BYTES} bytes"
        )
        self._transport.write(b"".join(closer.data_to_send()))
        self._transport.close()


class _EmbeddedServer(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None, None, None]:
        """Leave signal handling to the command: on Ctrl-C, workers must stop before the listener."""
        yield

    async def main_loop(self) -> None:
        """Run uvicorn's loop, aligned with the embedded agent's polling so that both share one wakeup."""
        while not await self.on_tick(0):
            await asyncio.sleep(_POLL_S - time.monotonic() % _POLL_S)


class Server:
    """Serves an application on a bound socket until `stop` is called.

    `name` is the host name to put in `url`, if it differs from the socket's address. Raises UsageError if
    `tls` is invalid.
    """

    def __init__(
        self, app: Starlette, sock: socket.socket, *, name: str | None = None, tls: TlsFiles | None = None
    ) -> None:
        self._sock = sock
        host, port = sock.getsockname()[:2]
        if ipaddress.ip_address(host.partition("%")[0]).is_unspecified:
            host = "localhost"
        self.url = f"{'https' if tls else 'http'}://{format_address(name or host, port)}"
        context = tls.server() if tls is not None else None
        config = Config(
            app,
            http=HttpProtocol,
            log_config=None,
            access_log=False,
            lifespan="off",
            ws=WebSocketProtocol,
            ws_max_size=MAX_FRAME_BYTES,
            ws_max_queue=64,
            ws_ping_interval=PING_S,
            ws_ping_timeout=PING_S,
            ws_per_message_deflate=False,
            h11_max_incomplete_event_size=64 << 10,
            timeout_graceful_shutdown=_STOP_TIMEOUT_S,
            ssl_context_factory=None if context is None else lambda *_: context,
        )
        self.unauthenticated = config.unauthenticated
        self._server = _EmbeddedServer(config)
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start serving. Connections made before the task first runs wait in the backlog."""
        self._task = asyncio.create_task(self._server.serve(sockets=[self._sock]), name="controller-server")

    async def stop(self) -> None:
        """Close the listener and all connections, within a few seconds."""
        self._server.should_exit = True
        if self._task is not None:
            # uvicorn raises InvalidState when it sends a close frame on a connection that is already closing.
            with contextlib.suppress(asyncio.TimeoutError, asyncio.CancelledError, InvalidState):
                await asyncio.wait_for(self._task, _STOP_TIMEOUT_S + 2)
        self._sock.close()
