"""`ServerWebSocket`, the ASGI side of a WebSocket. The websockets package implements the protocol."""

from __future__ import annotations

import asyncio
import http

import h11
from starlette.types import Message
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request
from websockets.protocol import State
from websockets.server import ServerProtocol

from keepstep.controller.api.stream import (
    CLOSE_TIMEOUT_S,
    MAX_UNAUTHENTICATED_BYTES,
    ClientStream,
    ReadLimitError,
    StreamClosedError,
)
from keepstep.wire.transport.framing import MAX_FRAME_BYTES

# Pings only close dead connections eventually. Failure detection uses the agents' heartbeats.
PING_S = 60.0
MAX_UNAUTHENTICATED_FRAMES = 16  # a hello is one. Tiny frames cost far more for each byte.


class ServerWebSocket:
    """A connection after its upgrade request. Raises h11.RemoteProtocolError if that is invalid."""

    def __init__(self, stream: ClientStream, request: h11.Request) -> None:
        self._stream = stream
        self._is_authenticated = False
        self._frames = 0
        self._protocol = ServerProtocol(max_size=MAX_FRAME_BYTES)
        self._messages: asyncio.Queue[Message] = asyncio.Queue()  # `_on_data` bounds it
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
        stream.on_lost = self._report_end

    def lift_limits(self) -> None:
        """Read messages as they arrive from now on."""
        self._is_authenticated = True
        self._stream.push_to(self._on_data)

    async def receive(self) -> Message:
        while self._messages.empty() and not self._is_authenticated and self._stream.is_open:
            await self._read_unauthenticated()
        if self._messages.empty():
            self._stream.resume_reading()
        return await self._messages.get()

    async def finish(self) -> None:
        """Close the connection after the application has returned, unless it has done so."""
        self._close(CloseCode.INTERNAL_ERROR)
        while not self._is_authenticated and self._stream.is_open:
            await self._read_unauthenticated()  # for the client's reply

    async def _read_unauthenticated(self) -> None:
        try:
            self._on_data(await self._stream.read())
            if self._frames > MAX_UNAUTHENTICATED_FRAMES:
                raise ReadLimitError
        except ReadLimitError:
            reason = f"at most {MAX_UNAUTHENTICATED_BYTES} bytes in {MAX_UNAUTHENTICATED_FRAMES} frames are read before the token"
            self._close(CloseCode.MESSAGE_TOO_BIG, reason)
            self._stream.close(has_unread=True)
        except StreamClosedError:
            pass  # `on_lost` tells the application

    async def send(self, message: Message) -> None:
        if message["type"] == "websocket.close":
            self._close(message.get("code", CloseCode.NORMAL_CLOSURE), message.get("reason") or "")
            return
        await self._stream.writable.wait()
        if not self._stream.is_open or self._protocol.state in (State.CLOSING, State.CLOSED):
            raise StreamClosedError
        if message["type"] == "websocket.accept":
            for name, value in message.get("headers", ()):
                self._acceptance.headers[name.decode()] = value.decode()
            self._protocol.send_response(self._acceptance)
            self._stream.set_timer(PING_S, self._ping)
        elif message.get("text") is not None:
            self._protocol.send_text(message["text"].encode())
        else:
            self._protocol.send_binary(message["bytes"])
        self._flush()

    def _on_data(self, data: bytes) -> None:
        if not self._messages.empty() and self._protocol.state is State.OPEN:
            self._stream.pause_reading()  # until the application has caught up
        was_open = self._protocol.state is State.OPEN
        self._protocol.receive_data(data)
        try:
            for frame in self._protocol.events_received():
                self._frames += 1
                if was_open and isinstance(frame, Frame):
                    self._on_frame(frame)
        except UnicodeDecodeError:
            self.fail(CloseCode.INVALID_DATA)
        self._flush()

    def _on_frame(self, frame: Frame) -> None:
        if frame.opcode is Opcode.PONG:
            self._stream.set_timer(PING_S, self._ping)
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

    def _close(self, code: int, reason: str = "") -> None:
        """Start the closing handshake, or reject the upgrade if it has not been accepted."""
        if not self._stream.is_open:
            return
        if self._protocol.state is State.CONNECTING:
            self._protocol.send_response(self._protocol.reject(http.HTTPStatus.FORBIDDEN, ""))
        elif self._protocol.state is State.OPEN:
            self._protocol.send_close(code, reason)
            self._stream.set_timer(CLOSE_TIMEOUT_S, self._stream.abort)
            if self._is_authenticated:
                self._stream.resume_reading()
            self._report_end()
        self._flush()

    def fail(self, code: int, reason: str = "") -> None:
        """Close the connection without waiting for the client's reply."""
        self._close(code, reason)
        self._stream.close()

    def _report_end(self) -> None:
        """Tell the application that no more messages will arrive."""
        message: Message = {"type": "websocket.disconnect", "code": CloseCode.ABNORMAL_CLOSURE}
        if close := self._protocol.close_rcvd or self._protocol.close_sent:
            message.update(code=close.code, reason=close.reason)
        self._messages.put_nowait(message)

    def _ping(self) -> None:
        self._stream.set_timer(PING_S, self._stream.abort)  # a pong replaces this timer
        if self._protocol.state is State.OPEN:
            self._protocol.send_ping(b"")
            self._flush()

    def _flush(self) -> None:
        for data in self._protocol.data_to_send():
            self._stream.write(data)
            if not data:  # marks the end of the stream
                self._stream.close()
                self._report_end()
