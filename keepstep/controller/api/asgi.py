"""Connections that serve an ASGI application over HTTP/1.1 and WebSocket.

h11 and websockets implement the protocols. This module moves their bytes and limits unauthenticated clients: their
number, the time for a request, and the size of their first WebSocket message. uvicorn has no public interface for
these limits. Everything here runs in the event loop.
"""

from __future__ import annotations

import asyncio
import http.client
import logging
from collections.abc import Callable
from typing import Any
from urllib.parse import unquote

import h11
from starlette.requests import ClientDisconnect
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Scope
from starlette.websockets import WebSocketDisconnect
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request
from websockets.protocol import State
from websockets.server import ServerProtocol

from keepstep.controller.agents.connection import ON_AUTHENTICATED
from keepstep.wire.framing import MAX_FRAME_BYTES

# Size of the shared read buffer. By default asyncio allocates 256 KiB per read, and the resulting mmap and munmap
# cost ten times as much as reading a heartbeat.
READ_BYTES = 64 << 10
# Pings only close dead connections eventually. Failure detection uses the agents' heartbeats.
PING_S = 60.0
MAX_UNAUTHENTICATED = 4096
REQUEST_TIMEOUT_S = 10.0  # for the head, and again for the body
RESPONSE_TIMEOUT_S = 600.0  # for a client to read a response
CLOSE_TIMEOUT_S = 10.0
MAX_HEAD_BYTES = 64 << 10
MAX_HELLO_BYTES = 64 << 10  # an agent's hello lists its workers
_MAX_FRAME_HEADER_BYTES = 14  # RFC 6455, section 5.2

log = logging.getLogger("keepstep.controller")


class AsgiConnections:
    """The state that one server's connections share."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app
        self.tasks: dict[AsgiConnection, asyncio.Task[None]] = {}
        self.unauthenticated: set[AsgiConnection] = set()
        self.read_buffer = memoryview(bytearray(READ_BYTES))
        self.is_stopping = False


class AsgiConnection(asyncio.BufferedProtocol):
    """One client's connection. Its task answers requests in order, and the last may be a WebSocket's."""

    transport: asyncio.Transport

    def __init__(self, shared: AsgiConnections) -> None:
        self.writable = asyncio.Event()
        self._readable = asyncio.Event()
        self._lost = asyncio.Event()
        self._shared = shared
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD_BYTES)
        self._websocket: _WebSocket | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._omits_body = False

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self.transport = transport
        if len(self._shared.unauthenticated) >= MAX_UNAUTHENTICATED or self._shared.is_stopping:
            transport.abort()
            return
        self.writable.set()
        self._shared.unauthenticated.add(self)
        self._shared.tasks[self] = asyncio.create_task(self._serve(), name="http-connection")

    def connection_lost(self, exc: Exception | None) -> None:
        self._shared.unauthenticated.discard(self)
        self._cancel_timer()
        for event in (self._lost, self._readable, self.writable):
            event.set()
        if self._websocket is not None:
            self._websocket.report_end()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._shared.read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        data = bytes(self._shared.read_buffer[:nbytes])
        if self._websocket is not None:
            self._websocket.on_data(data)
            return
        self._http.receive_data(data)
        self.transport.pause_reading()  # until the parser needs more
        self._readable.set()

    def pause_writing(self) -> None:
        self.writable.clear()

    def resume_writing(self) -> None:
        self.writable.set()

    @property
    def is_open(self) -> bool:
        return not self._lost.is_set() and not self.transport.is_closing()

    def resume_reading(self) -> None:
        if self.is_open:
            self.transport.resume_reading()

    def write(self, data: bytes | None) -> None:
        if data and self.is_open:
            self.transport.write(data)

    def close(self) -> None:
        """Close the connection once its buffered bytes are sent."""
        if self.is_open:
            self.transport.resume_reading()  # TLS waits for the client's confirmation
            self.transport.close()
            self.set_timer(CLOSE_TIMEOUT_S, self.transport.abort)

    def shut_down(self) -> None:
        """Close the connection because the server stops. A request in progress is answered first."""
        if self._websocket is not None:
            self._websocket.fail(CloseCode.SERVICE_RESTART)
        elif self._http.our_state is h11.IDLE:
            self.close()

    def set_timer(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Replace the connection's only timer."""
        self._cancel_timer()
        if not self._lost.is_set():
            self._timer = asyncio.get_running_loop().call_later(delay_s, callback)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    async def _serve(self) -> None:
        try:
            try:
                while await self._answer_request() and not self._shared.is_stopping:
                    self._http.start_next_cycle()
            except h11.RemoteProtocolError:
                await self._reject(400)
            except Exception as error:
                if not isinstance(error, _ClosedError | ClientDisconnect | WebSocketDisconnect):
                    log.exception("a request failed")
                await self._reject(500)
            if self._websocket is not None:
                self._websocket.close(CloseCode.INTERNAL_ERROR)  # unless the application has closed it
            else:
                self.close()
            await self._lost.wait()
        finally:
            del self._shared.tasks[self]
            if not self._lost.is_set():
                self.transport.abort()

    async def _answer_request(self) -> bool:
        """Wait for a request and answer it. Return whether the connection can take another."""
        self._omits_body = False
        self.set_timer(REQUEST_TIMEOUT_S, self.transport.abort)
        request = await self._next_event()
        self._omits_body = request.method == b"HEAD"
        self.set_timer(REQUEST_TIMEOUT_S, self.transport.abort)
        headers = dict(request.headers)
        if headers.get(b"upgrade", b"").lower() == b"websocket":
            await self._serve_websocket(request)
            return False
        if headers.get(b"content-length", b"0") == b"0" and b"transfer-encoding" not in headers:
            self._cancel_timer()  # there is no body to wait for
        await self._shared.app(self._scope(request, "http", "http"), self._receive, self._send)
        # Closing a socket with unread data resets it, and the client could lose the response.
        while self._http.their_state is h11.SEND_BODY:
            await self._next_event()
        self.set_timer(RESPONSE_TIMEOUT_S, self.transport.abort)
        await self.writable.wait()
        await asyncio.sleep(0)  # pipelined requests must not delay the agents' heartbeats
        return self._http.our_state is h11.DONE and self._http.their_state is h11.DONE

    async def _serve_websocket(self, request: h11.Request) -> None:
        if self._http.trailing_data[0]:
            raise h11.RemoteProtocolError("data before the end of the WebSocket handshake")
        websocket = self._websocket = _WebSocket(self, request)

        def lift_limits() -> None:
            websocket.bytes_left = None
            self._shared.unauthenticated.discard(self)

        scope = {**self._scope(request, "websocket", "ws"), "state": {ON_AUTHENTICATED: lift_limits}}
        await self._shared.app(scope, websocket.receive, websocket.send)

    def _scope(self, request: h11.Request, kind: str, scheme: str) -> Scope:
        if not self.is_open:
            raise _ClosedError
        path, _, query = request.target.partition(b"?")
        client = self.transport.get_extra_info("peername")
        # Failover compares this with an agent's address, to learn whether they share a machine.
        server = self.transport.get_extra_info("sockname")
        return {
            "type": kind,
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "http_version": request.http_version.decode(),
            "scheme": f"{scheme}s" if self.transport.get_extra_info("sslcontext") else scheme,
            "method": request.method.decode(),
            "path": unquote(path),
            "query_string": query,
            "headers": list(request.headers),
            "client": client and client[:2],
            "server": server and server[:2],
        }

    async def _next_event(self) -> Any:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            if not self.is_open:
                raise _ClosedError
            self._readable.clear()
            self.resume_reading()
            await self._readable.wait()
        return event

    async def _receive(self) -> Message:
        if self._http.they_are_waiting_for_100_continue:
            self.write(self._http.send(h11.InformationalResponse(status_code=100, headers=[])))
        try:
            if self._http.their_state is h11.SEND_BODY:
                if isinstance(event := await self._next_event(), h11.Data):
                    return {"type": "http.request", "body": bytes(event.data), "more_body": True}
                self._cancel_timer()
                return {"type": "http.request"}
            await self._lost.wait()
        except (h11.RemoteProtocolError, _ClosedError):
            await self._reject(400)
            self.close()
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        if not self.is_open:
            return
        if message["type"] == "http.response.start":
            status = message["status"]
            reason = http.client.responses.get(status, "")
            head = h11.Response(status_code=status, reason=reason, headers=message.get("headers", []))
            self.write(self._http.send(head))
            return
        if message.get("body") and not self._omits_body:
            self.write(self._http.send(h11.Data(data=message["body"])))
        if not message.get("more_body"):
            self.write(self._http.send(h11.EndOfMessage()))

    async def _reject(self, status: int) -> None:
        """Send an error response, unless another response has begun."""
        if self._websocket is None and self._http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            response = PlainTextResponse(http.client.responses[status], status, {"Connection": "close"})
            await response({"type": "http"}, self._receive, self._send)


class _ClosedError(ConnectionError):
    """The connection has ended."""


class _WebSocket:
    """A connection after its upgrade request. Raises h11.RemoteProtocolError if that is invalid.

    Attributes:
        bytes_left: How much the client may still send before it is authenticated, or None afterwards.
    """

    def __init__(self, connection: AsgiConnection, request: h11.Request) -> None:
        self.bytes_left: int | None = MAX_HELLO_BYTES + _MAX_FRAME_HEADER_BYTES
        self._connection = connection
        self._protocol = ServerProtocol(max_size=MAX_FRAME_BYTES)
        self._messages: asyncio.Queue[Message] = asyncio.Queue()  # `on_data` bounds it
        self._messages.put_nowait({"type": "websocket.connect"})
        self._fragments = bytearray()
        self._is_text = False
        headers = b"".join(b"%s: %s\r\n" % header for header in request.headers)
        self._protocol.receive_data(b"%s %s HTTP/1.1\r\n%s\r\n" % (request.method, request.target, headers))
        parsed = next(iter(self._protocol.events_received()), None)
        response = self._protocol.accept(parsed) if isinstance(parsed, Request) else None
        if response is None or response.status_code != 101:
            raise h11.RemoteProtocolError("invalid WebSocket handshake")
        self._acceptance = response

    async def receive(self) -> Message:
        if self._messages.empty():
            self._connection.resume_reading()
        return await self._messages.get()

    async def send(self, message: Message) -> None:
        if message["type"] == "websocket.close":
            self.close(message.get("code", CloseCode.NORMAL_CLOSURE), message.get("reason") or "")
            return
        await self._connection.writable.wait()
        if not self._connection.is_open or self._protocol.state in (State.CLOSING, State.CLOSED):
            raise _ClosedError
        if message["type"] == "websocket.accept":
            self._protocol.send_response(self._acceptance)
            self._connection.set_timer(PING_S, self._ping)
        elif message.get("text") is not None:
            self._protocol.send_text(message["text"].encode())
        else:
            self._protocol.send_binary(message["bytes"])
        self._flush()

    def on_data(self, data: bytes) -> None:
        if self.bytes_left is not None:
            self.bytes_left -= len(data)
            if self.bytes_left < 0:
                self.fail(
                    CloseCode.MESSAGE_TOO_BIG, f"the first message is limited to {MAX_HELLO_BYTES} bytes"
                )
                return
        if not self._messages.empty() and self._protocol.state is State.OPEN:
            self._connection.transport.pause_reading()  # until the application has caught up
        was_open = self._protocol.state is State.OPEN
        self._protocol.receive_data(data)
        try:
            for frame in self._protocol.events_received():
                if was_open and isinstance(frame, Frame):
                    self._on_frame(frame)
        except UnicodeDecodeError:
            self.fail(CloseCode.INVALID_DATA)
        self._flush()

    def _on_frame(self, frame: Frame) -> None:
        if frame.opcode is Opcode.PONG:
            self._connection.set_timer(PING_S, self._ping)
        if frame.opcode in (Opcode.TEXT, Opcode.BINARY):
            self._is_text = frame.opcode is Opcode.TEXT
        elif frame.opcode is not Opcode.CONT:
            return
        self._fragments += frame.data
        if frame.fin:
            data = bytes(self._fragments)
            self._fragments.clear()
            content: Message = {"text": data.decode()} if self._is_text else {"bytes": data}
            self._messages.put_nowait({"type": "websocket.receive", **content})

    def close(self, code: int, reason: str = "") -> None:
        """Start the closing handshake, or reject the upgrade if it has not been accepted."""
        if not self._connection.is_open:
            return
        if self._protocol.state is State.CONNECTING:
            self._protocol.send_response(self._protocol.reject(http.HTTPStatus.FORBIDDEN, ""))
        elif self._protocol.state is State.OPEN:
            self._protocol.send_close(code, reason)
            self._connection.set_timer(CLOSE_TIMEOUT_S, self._connection.transport.abort)
            self._connection.resume_reading()
            self.report_end()
        self._flush()

    def fail(self, code: int, reason: str = "") -> None:
        """Close the connection without waiting for the client's reply."""
        self.close(code, reason)
        self._connection.close()

    def report_end(self) -> None:
        """Tell the application that no more messages will arrive."""
        message: Message = {"type": "websocket.disconnect", "code": CloseCode.ABNORMAL_CLOSURE}
        if close := self._protocol.close_rcvd or self._protocol.close_sent:
            message.update(code=close.code, reason=close.reason)
        self._messages.put_nowait(message)

    def _ping(self) -> None:
        self._connection.set_timer(PING_S, self._connection.transport.abort)  # a pong replaces this timer
        if self._protocol.state is State.OPEN:
            self._protocol.send_ping(b"")
            self._flush()

    def _flush(self) -> None:
        for data in self._protocol.data_to_send():
            self._connection.write(data)
            if not data:  # marks the end of the stream
                self._connection.close()
                self.report_end()
