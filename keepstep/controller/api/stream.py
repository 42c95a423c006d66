"""`ClientStream`, the bytes of one accepted connection, plain or TLS.

TLS is done here because asyncio's layer cannot be limited: it runs handshakes as soon as their bytes arrive, reads
256 KiB ahead, and does not tell when a response has been sent. Everything here runs in the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
import socket
import ssl
from collections.abc import Callable, Hashable
from typing import Any

from keepstep.controller.api.budget import WorkBudget

# Size of the shared read buffer. By default asyncio allocates 256 KiB per read, and the resulting mmap and munmap
# cost ten times as much as reading a heartbeat.
READ_BYTES = 64 << 10
PIECE_BYTES = 2 << 10  # what a client's turn gets. Parsing that many bytes of tiny frames takes milliseconds.
MAX_UNAUTHENTICATED_BYTES = 64 << 10
CLOSE_TIMEOUT_S = 10.0
LINGER_S = 1.0
# Python has this flag only on Linux. Elsewhere, a client's departure is noticed only on a read.
_PEER_CLOSED = getattr(select, "POLLRDHUP", 0)


class StreamClosedError(ConnectionError):
    """The connection has ended."""


class ReadLimitError(Exception):
    """The client has sent all that it may send before it is authenticated."""


def has_left(sock: socket.socket) -> bool:
    """Return whether the peer has closed its end, even if some of its data is unread."""
    poller = select.poll()
    poller.register(sock, _PEER_CLOSED)
    return bool(poller.poll(0))


class ClientStream(asyncio.BufferedProtocol):
    """Reads only on demand and in turns of a budget, until `push_to` is called for an agent.

    Attributes:
        budget: The budget from which turns are taken now.
        queue_key: The queue in that budget.
        bytes_left: How much more may be read from the socket, or None without a limit.
        is_lingering: Whether only the sending side has been closed so far.
        writable: Set while nothing much waits to be sent, and after the connection has ended.
    """

    def __init__(
        self,
        sock: socket.socket,
        tls_context: ssl.SSLContext | None,
        read_buffer: memoryview,
        budget: WorkBudget,
        queue_key: Hashable,
    ) -> None:
        self._socket = sock
        self.budget = budget
        self.queue_key = queue_key
        self.bytes_left: int | None = MAX_UNAUTHENTICATED_BYTES
        self.is_lingering = False
        self.writable = asyncio.Event()
        self.lost = asyncio.Event()
        self.on_lost: Callable[[], None] = lambda: None
        self._readable = asyncio.Event()
        self._read_buffer = read_buffer
        self._transport: asyncio.Transport | None = None
        self._on_data: Callable[[bytes], None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._owns_socket = True  # until a transport is created for it
        self._incoming = ssl.MemoryBIO()  # received and not yet taken, also without TLS
        self._outgoing = ssl.MemoryBIO()
        self._tls_context = tls_context
        self._tls: ssl.SSLObject | None = None

    # ---- called by the transport ----

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._transport = transport
        transport.set_write_buffer_limits(0)  # `writable` then waits for a response's last byte
        self.writable.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.cancel_timer()
        for event in (self.lost, self._readable, self.writable):
            event.set()
        self.on_lost()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._read_buffer[: self.bytes_left]

    def buffer_updated(self, nbytes: int) -> None:
        data = self._read_buffer[:nbytes]
        if self._on_data is None:
            if self.bytes_left is not None:
                self.bytes_left -= nbytes
            self._incoming.write(data)
            self.pause_reading()  # until `read` needs more
            self._readable.set()
        elif self._tls is None:
            self._on_data(bytes(data))
        else:
            self._incoming.write(data)
            self._push(self._on_data)

    def pause_writing(self) -> None:
        self.writable.clear()

    def resume_writing(self) -> None:
        self.writable.set()

    # ---- reading ----

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self.is_lingering and not self._transport.is_closing()

    @property
    def is_tls(self) -> bool:
        return self._tls_context is not None

    def address(self, name: str) -> Any:
        """Return the "peername" or the "sockname", or None if it is unknown."""
        return None if self._transport is None else self._transport.get_extra_info(name)

    async def open(self) -> None:
        """Start the transport. Raises OSError, after which the stream must be aborted."""
        await self.take_turn()
        if self._tls_context is not None:
            self._tls = self._tls_context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._owns_socket = False
        await asyncio.get_running_loop().connect_accepted_socket(lambda: self, self._socket)

    async def take_turn(self) -> None:
        """Wait for a turn. Raises StreamClosedError if the connection has ended, or if its work is dropped.

        A client that has closed its end may still wait for the response, as `nc` does. So its work is dropped only
        while there is too much.
        """
        await self.budget.take_turn(self.queue_key)
        if self._transport is not None and not self.is_open:
            raise StreamClosedError
        if self.budget.is_exhausted and has_left(self._socket):
            self.abort()
            raise StreamClosedError

    async def read(self) -> bytes:
        """Return the next piece of data, in a turn. Raises StreamClosedError or ReadLimitError."""
        while True:
            await self.take_turn()
            if data := self._take(PIECE_BYTES):
                return data
            if not self.is_open:
                raise StreamClosedError
            if self.bytes_left == 0:
                raise ReadLimitError
            self._readable.clear()
            self.resume_reading()
            await self._readable.wait()

    def push_to(self, on_data: Callable[[bytes], None]) -> None:
        """Pass on all data as it arrives, without a limit or a budget."""
        assert self._transport is not None
        self.bytes_left = None
        self._on_data = on_data
        if self.is_open:
            self._transport.set_write_buffer_limits()
        self.resume_reading()
        self._push(on_data)

    def pause_reading(self) -> None:
        if self._transport is not None:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self._transport is not None and self.is_open and self.bytes_left != 0:
            self._transport.resume_reading()

    def _push(self, on_data: Callable[[bytes], None]) -> None:
        pieces = list(iter(lambda: self._take(READ_BYTES), b""))
        if pieces:
            on_data(b"".join(pieces))

    def _take(self, most_bytes: int) -> bytes:
        """Return received data, or b"" if there is none. With TLS, the first calls perform the handshake."""
        if self._tls is None:
            return self._incoming.read(most_bytes)
        if not self.is_open or not (self._incoming.pending or self._tls.pending()):
            return b""
        try:
            if not (data := self._tls.read(most_bytes)):
                self.close()  # the client has sent close_notify
        except ssl.SSLWantReadError:
            data = b""
        except ssl.SSLError:
            self.abort()
            return b""
        self._send(self._outgoing.read())
        return data

    # ---- writing and closing ----

    def write(self, data: bytes | None) -> None:
        if not data or not self.is_open:
            return
        if self._tls is None:
            self._send(data)
            return
        unwritten = memoryview(data)
        try:
            while unwritten:
                unwritten = unwritten[self._tls.write(unwritten) :]
        except ssl.SSLError:  # the handshake has not finished
            self.abort()
        self._send(self._outgoing.read())

    def _send(self, data: bytes) -> None:
        if data and self._transport is not None and self.is_open:
            self._transport.write(data)

    def close(self, *, has_unread: bool = False) -> None:
        """Close the connection once its buffered bytes are sent.

        Closing a socket with unread data resets it, and the client could lose the response. So with `has_unread`,
        only the sending side is closed at first.
        """
        if self._transport is None or not self.is_open:
            return
        if self._tls is not None:
            with contextlib.suppress(ssl.SSLError):  # raised because the client has not confirmed yet
                self._tls.unwrap()
            self._send(self._outgoing.read())
        self.is_lingering = has_unread
        self.set_timer(LINGER_S if has_unread else CLOSE_TIMEOUT_S, self.abort)
        if not has_unread:
            self._transport.close()
            return
        self._transport.pause_reading()
        with contextlib.suppress(OSError):
            self._transport.write_eof()

    def abort(self) -> None:
        """Close the connection at once."""
        if self._owns_socket:
            self._socket.close()
        elif self._transport is not None and not self.lost.is_set():
            self._transport.abort()

    def set_timer(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Replace the connection's only timer."""
        self.cancel_timer()
        if not self.lost.is_set():
            self._timer = asyncio.get_running_loop().call_later(delay_s, callback)

    def cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
