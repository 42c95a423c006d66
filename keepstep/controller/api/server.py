"""The controller's listener: one socket, plain or TLS, served by uvicorn without its signal handling.

Who has connected to the controller and is no agent that was let in: how many at once, how long without a request,
and how large the first message may be. The agents' own listeners have such bounds as well (`keepstep.agent.peers.server`).

What a request may ask for is decided elsewhere; so is how long an agent may take for its hello.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import ipaddress
import socket
import time
from collections.abc import Generator
from http import HTTPStatus
from typing import Any

import uvicorn
from starlette.applications import Starlette
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from websockets.exceptions import InvalidState
from websockets.frames import Frame, Opcode
from websockets.http11 import Request
from websockets.protocol import State

try:
    from websockets.speedups import apply_mask
except ImportError:  # a platform for which it was not compiled
    from websockets.utils import apply_mask

from keepstep.controller.api import shortcut
from keepstep.errors import UsageError
from keepstep.wire.address import format_address
from keepstep.wire.framing import MAX_FRAME_BYTES
from keepstep.wire.tls import TlsFiles

BACKLOG = 1024
READ_AHEAD = 16  # messages of one connection
# At once. For each heartbeat asyncio would have the kernel map a quarter of a megabyte, and unmap it again: ten times the
# price of reading it. So much the allocator keeps at hand.
READ_BYTES = 64 << 10
# Only so that a dead connection is closed at last: agents say by themselves that they are there.
PING_S = 60.0
_STOP_TIMEOUT_S = 3
_LOOK_S = 0.2
# A client's pong without content: two bytes and its mask (RFC 6455, section 5.2).
_HEARTBEAT, _HEARTBEAT_BYTES = b"\x8a\x80", 6
# A client's message that is whole in one frame: its opcode; its mask's bit; how a length of two bytes is told.
_MESSAGE, _MASKED, _TWO_BYTES = 0x82, 0x80, 126


def bind(host: str, port: int) -> socket.socket:
    """A listening socket on the first address of `host` that is this machine's, loopback last.

    Raises UsageError, in one line, when there is none or the port cannot be had.
    """
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError:
        raise UsageError(
            f"cannot listen on {host}: neither an address nor a name that is known here"
        ) from None
    candidates = dict.fromkeys((family, address) for family, _, _, _, address in found)
    for family, address in sorted(candidates, key=lambda one: _is_loopback(str(one[1][0]))):
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(address)
            sock.listen(BACKLOG)
        except OSError as error:
            sock.close()
            if error.errno == errno.EADDRNOTAVAIL:
                continue  # another machine's: a name may stand for several
            if error.errno == errno.EADDRINUSE:
                raise UsageError(f"port {port} on {host} is in use: choose another") from None
            raise UsageError(f"cannot listen on {host} port {port}: {error.strerror}") from None
        return sock
    shown = ", ".join(str(address[0]) for _, address in candidates)
    what = f"{host} ({shown})" if shown != host else host
    raise UsageError(f"cannot listen on {what}: not an address of this machine")


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback


class _Protocol(WebSocketsSansIOProtocol):
    """uvicorn stops reading a connection after every message until it is taken, at two system calls each time:
    thousands of agents would make it the dearest part of a message. Here some may wait. And some is known by its
    bytes: a heartbeat that comes alone, which the general way takes for a message until it has looked into it, and whole
    messages that whoever listens takes at once. Until an agent is let in it may say little, one message at a time."""

    config: Config
    _let_in = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        transport.max_size = READ_BYTES  # type: ignore[attr-defined]
        self.conn.max_message_size = MAX_HELLO_BYTES

    def connection_lost(self, exc: Exception | None) -> None:
        self.config.strangers.discard(self.transport)
        super().connection_lost(exc)

    def _admit(self) -> None:
        self._let_in = True
        self.conn.max_message_size = self.config.ws_max_size
        self.config.strangers.discard(self.transport)

    def data_received(self, data: bytes) -> None:
        taken = 0
        if self._is_between_frames():
            if len(data) == _HEARTBEAT_BYTES and data.startswith(_HEARTBEAT):
                self._shortcut.heard()
                return
            taken = self._take(data)
        if taken < len(data):
            super().data_received(data[taken:])

    def _take(self, data: bytes) -> int:
        """How many bytes of it were whole messages, and taken before their turn: so nothing may wait in front of them."""
        if self.frames or self.close_sent or self.conn.state is not State.OPEN or not self.queue.empty():
            return 0
        taken = 0
        while len(data) > taken + 1 and data[taken] == _MESSAGE:
            length, mask = data[taken + 1] - _MASKED, taken + 2
            if length == _TWO_BYTES:
                length, mask = int.from_bytes(data[mask : mask + 2]), mask + 2
            elif not 0 <= length < _TWO_BYTES:
                break
            content = mask + 4
            end = content + length
            if len(data) < end or not self._shortcut.told(apply_mask(data[content:end], data[mask:content])):
                break
            taken = end
        return taken

    def _is_between_frames(self) -> bool:
        """Whether websockets waits for a frame's first byte; within one these bytes could mean anything."""
        reading: object = self.conn.parser
        for _ in range(2):  # the server's own parser, and the one of both sides
            reading = getattr(reading, "gi_yieldfrom", None)
        return getattr(reading, "__name__", "") == "at_eof"

    def send_receive_event_to_app(self) -> None:
        ahead = self._let_in and not self.read_paused and self.queue.qsize() < READ_AHEAD
        if ahead:
            self.read_paused = True  # so it need not be done
        super().send_receive_event_to_app()
        if ahead:
            self.read_paused = False

    def handle_connect(self, event: Request) -> None:
        super().handle_connect(event)
        if self.response.status_code == HTTPStatus.SWITCHING_PROTOCOLS:
            self._shortcut = shortcut.offer(self.scope, self._write, self._admit)  # type: ignore[arg-type]

    def handle_pong(self, event: Frame) -> None:
        self._shortcut.heard()
        super().handle_pong(event)

    def _write(self, data: bytes) -> bool:
        if self.close_sent or self.disconnected or self.transport.is_closing() or not self.writable.is_set():
            return False
        if self.conn.state is not State.OPEN:  # the other side has just said farewell
            return False
        self.transport.write(_framed(data))
        return True


@functools.lru_cache(maxsize=4)  # what is told to thousands, one after another
def _framed(data: bytes) -> bytes:
    return Frame(Opcode.BINARY, data).serialize(mask=False, extensions=())


class _QuietServer(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None, None, None]:
        """Signals are the command's affair: a Ctrl-C must end workers first, the listener last."""
        yield

    async def main_loop(self) -> None:
        """uvicorn's own, at the times at which an embedded agent looks round as well: one waking for both."""
        while not await self.on_tick(0):
            await asyncio.sleep(_LOOK_S - time.monotonic() % _LOOK_S)


class Server:
    """Serves one application on one bound socket until `stop`.

    `name`: what others call this host, where that is not the socket's address. Raises UsageError (`tls`).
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
            ws=_Protocol,
            ws_max_size=MAX_FRAME_BYTES,
            ws_max_queue=64,
            ws_ping_interval=PING_S,
            ws_ping_timeout=PING_S,
            ws_per_message_deflate=False,
            h11_max_incomplete_event_size=64 << 10,
            timeout_graceful_shutdown=_STOP_TIMEOUT_S,
            ssl_context_factory=None if context is None else lambda *_: context,
        )
        self.strangers = config.strangers
        self._server = _QuietServer(config)
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to serve; connections made before the first turn of the loop wait in the backlog."""
        self._task = asyncio.create_task(self._server.serve(sockets=[self._sock]), name="controller-server")

    async def stop(self) -> None:
        """Close the listener and what is still connected, within a few seconds."""
        self._server.should_exit = True
        if self._task is not None:
            # uvicorn says farewell also to a connection that is closing already, and stumbles over it.
            with contextlib.suppress(asyncio.TimeoutError, asyncio.CancelledError, InvalidState):
                await asyncio.wait_for(self._task, _STOP_TIMEOUT_S + 2)
        self._sock.close()


MAX_STRANGERS = 4096
REQUEST_TIMEOUT_S = 10.0
MAX_HELLO_BYTES = 64 << 10  # an agent's hello names its workers


class Config(uvicorn.Config):
    """One server's, and its strangers."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.strangers: set[asyncio.BaseTransport] = set()


class HttpProtocol(H11Protocol):
    """Every connection's first protocol; an agent's WebSocket gets another one with its request."""

    config: Config
    _deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        strangers = self.config.strangers
        if len(strangers) >= MAX_STRANGERS:
            transport.abort()
            return
        strangers.add(transport)
        self._deadline = self.loop.call_later(REQUEST_TIMEOUT_S, self._give_up)

    def connection_lost(self, exc: Exception | None) -> None:
        self.config.strangers.discard(self.transport)
        if self._deadline is not None:
            self._deadline.cancel()
        super().connection_lost(exc)

    def _give_up(self) -> None:
        """It may be served by now, or speak another protocol. Under TLS a closed transport knows of none any more."""
        closed = self.transport.is_closing()
        if self.cycle is None and not closed and self.transport.get_protocol() is self:
            self.transport.abort()
