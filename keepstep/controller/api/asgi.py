"""Connections that serve an ASGI application over HTTP/1.1 and WebSocket.

h11 and websockets implement the protocols. This module moves their bytes and limits the clients: the time for a
request, what they may send without a token, and their share of the event loop. uvicorn has no public interface for
these limits. Everything here runs in the event loop.

A request starts unauthenticated, and its work counts against the budget for connections. The application then calls
`admit` for an HTTP request, which moves it to the budget for requests, or `ON_AUTHENTICATED` for an agent's
WebSocket, which lifts all limits.
"""

from __future__ import annotations

import asyncio
import http.client
import logging
import socket
import ssl
import time
from collections.abc import Hashable
from typing import Any
from urllib.parse import unquote

import h11
from starlette.requests import ClientDisconnect
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Scope
from starlette.websockets import WebSocketDisconnect
from websockets.frames import CloseCode

from keepstep.controller.agents.connection import ON_AUTHENTICATED
from keepstep.controller.api.budget import WorkBudget
from keepstep.controller.api.stream import (
    MAX_UNAUTHENTICATED_BYTES,
    READ_BYTES,
    ClientStream,
    ReadLimitError,
    StreamClosedError,
)
from keepstep.controller.api.websocket import ServerWebSocket

REQUEST_TIMEOUT_S = 10.0  # for the head, and again for the body
RESPONSE_TIMEOUT_S = 600.0  # for a client to read a response
MAX_PATH_BYTES = 2048  # Starlette fails on a number with over 4,300 digits
MAX_HEADER_LINES = 200  # h11 parses a head in one piece
# Given back to the budget for each agent. It covers the agent's two connections, so joining is never slowed down.
JOIN_COST_S = 0.02
JOIN_PATH = "/api/job"  # requested by an agent before it joins
_CONNECTION = "keepstep.connection"  # key in the ASGI scope's state

log = logging.getLogger("keepstep.controller")


async def admit(scope: Scope) -> None:
    """Mark an HTTP request as authenticated, and wait for its turn. Raises StreamClosedError if it is dropped."""
    scope["state"][_CONNECTION].admit_request(scope["path"])
    await stream_of(scope).take_turn()


def stream_of(scope: Scope) -> ClientStream:
    """Return a request's stream, with which a handler takes further turns."""
    connection: AsgiConnection = scope["state"][_CONNECTION]
    return connection.stream


class AsgiConnections:
    """The state that one server's connections share.

    Attributes:
        unauthenticated: The connections that wait for a request or a token, oldest first, with the monotonic time
            at which they began to wait.
        admitted: The same for connections with an authenticated HTTP request. Agents are in neither.
    """

    def __init__(self, app: ASGIApp, tls_context: ssl.SSLContext | None) -> None:
        self.app = app
        self.tls_context = tls_context
        self.all: set[AsgiConnection] = set()
        self.unauthenticated: dict[AsgiConnection, float] = {}
        self.admitted: dict[AsgiConnection, float] = {}
        self.connection_budget = WorkBudget()
        self.request_budget = WorkBudget()
        self.read_buffer = memoryview(bytearray(READ_BYTES))
        self.is_stopping = False


class AsgiConnection:
    """One client's connection. Its task answers requests in order, and the last may be a WebSocket's.

    `queue_key` names its queue in the budget for connections.
    """

    def __init__(self, shared: AsgiConnections, sock: socket.socket, queue_key: Hashable) -> None:
        self.stream = ClientStream(
            sock, shared.tls_context, shared.read_buffer, shared.connection_budget, queue_key
        )
        self._shared = shared
        self._queue_key = queue_key
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_UNAUTHENTICATED_BYTES)
        self._websocket: ServerWebSocket | None = None
        self._omits_body = False
        shared.all.add(self)
        self._move_to(shared.unauthenticated)
        self.task = asyncio.create_task(self._serve(), name="http-connection")
        self.task.add_done_callback(self._on_done)

    def admit_request(self, path: str) -> None:
        self.stream.bytes_left = None
        self._move_to(self._shared.admitted)
        if path != JOIN_PATH:
            self.stream.budget = self._shared.request_budget
            self.stream.queue_key = tuple(path.split("/")[:3])  # all of /api/nodes/... share one

    def evict(self) -> None:
        """Close the connection at once, to make room for another."""
        self._move_to(None)
        self.task.cancel()

    def shut_down(self) -> None:
        """Close the connection because the server stops. A request in progress is answered first."""
        if self._http.our_state is h11.IDLE or self.stream.is_lingering:
            self.evict()
        elif self._websocket is not None:
            self._websocket.fail(CloseCode.SERVICE_RESTART)

    def _move_to(self, group: dict[AsgiConnection, float] | None) -> None:
        self._shared.unauthenticated.pop(self, None)
        self._shared.admitted.pop(self, None)
        if group is not None:
            group[self] = time.monotonic()

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._shared.all.discard(self)
        self._move_to(None)
        self.stream.abort()

    async def _serve(self) -> None:
        try:
            await self.stream.open()
        except OSError:
            return
        try:
            while await self._answer_request() and not self._shared.is_stopping:
                self._start_next_request()
        except (h11.RemoteProtocolError, ReadLimitError):
            await self._reject(400)
        except Exception as error:
            if not isinstance(error, StreamClosedError | ClientDisconnect | WebSocketDisconnect):
                log.exception("a request failed")
            await self._reject(500)
        if self._websocket is not None:
            await self._websocket.finish()
        else:
            self.stream.close(has_unread=self._http.their_state not in (h11.DONE, h11.MUST_CLOSE))
        await self.stream.lost.wait()

    def _start_next_request(self) -> None:
        self._http.start_next_cycle()
        self._move_to(self._shared.unauthenticated)
        self.stream.bytes_left = MAX_UNAUTHENTICATED_BYTES
        self.stream.budget = self._shared.connection_budget
        self.stream.queue_key = self._queue_key

    async def _answer_request(self) -> bool:
        """Wait for a request and answer it. Return whether the connection can take another."""
        stream = self.stream
        self._omits_body = False
        stream.set_timer(REQUEST_TIMEOUT_S, stream.abort)
        request = await self._next_event()
        self._omits_body = request.method == b"HEAD"
        stream.set_timer(REQUEST_TIMEOUT_S, stream.abort)
        headers = dict(request.headers)
        if headers.get(b"upgrade", b"").lower() == b"websocket":
            await self._serve_websocket(request)
            return False
        has_body = headers.get(b"content-length", b"0") != b"0" or b"transfer-encoding" in headers
        if not has_body:
            stream.cancel_timer()
        scope = {**self._scope(request, "http", "http"), "state": {_CONNECTION: self}}
        await self._shared.app(scope, self._receive, self._send)
        if has_body and self not in self._shared.admitted:
            return False
        # A client may read the response only after it has sent the whole body.
        while self._http.their_state is h11.SEND_BODY:
            if has_body:
                await self._next_event()
            else:
                self._http.next_event()  # the end of the message, which needs no turn
        stream.set_timer(RESPONSE_TIMEOUT_S, stream.abort)
        await stream.writable.wait()
        return self._http.our_state is h11.DONE and self._http.their_state is h11.DONE

    async def _serve_websocket(self, request: h11.Request) -> None:
        if self._http.trailing_data[0]:
            raise h11.RemoteProtocolError("data before the end of the WebSocket handshake")
        websocket = self._websocket = ServerWebSocket(self.stream, request)

        def lift_limits() -> None:
            websocket.lift_limits()
            self._move_to(None)
            self._shared.connection_budget.charge(-JOIN_COST_S)

        scope = {**self._scope(request, "websocket", "ws"), "state": {ON_AUTHENTICATED: lift_limits}}
        await self._shared.app(scope, websocket.receive, websocket.send)

    def _scope(self, request: h11.Request, kind: str, scheme: str) -> Scope:
        path, _, query = request.target.partition(b"?")
        if len(path) > MAX_PATH_BYTES:
            raise h11.RemoteProtocolError("the path is too long")
        client = self.stream.address("peername")
        # Failover compares this with an agent's address, to learn whether they share a machine.
        server = self.stream.address("sockname")
        return {
            "type": kind,
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "http_version": request.http_version.decode(),
            "scheme": f"{scheme}s" if self.stream.is_tls else scheme,
            "method": request.method.decode(),
            "path": unquote(path),
            "query_string": query,
            "headers": list(request.headers),
            "client": client and client[:2],
            "server": server and server[:2],
        }

    async def _next_event(self) -> Any:
        """Return the parser's next event, in a turn."""
        await self.stream.take_turn()
        while (event := self._http.next_event()) is h11.NEED_DATA:
            if self._http.trailing_data[0].count(b"\n") > MAX_HEADER_LINES:
                raise h11.RemoteProtocolError("too many header lines")
            self._http.receive_data(await self.stream.read())
        return event

    async def _receive(self) -> Message:
        if self._http.they_are_waiting_for_100_continue:
            self.stream.write(self._http.send(h11.InformationalResponse(status_code=100, headers=[])))
        try:
            if self._http.their_state is h11.SEND_BODY:
                if isinstance(event := await self._next_event(), h11.Data):
                    return {"type": "http.request", "body": bytes(event.data), "more_body": True}
                self.stream.cancel_timer()
                return {"type": "http.request"}
            await self.stream.lost.wait()
        except (h11.RemoteProtocolError, ReadLimitError, StreamClosedError):
            await self._reject(400)
            self.stream.close(has_unread=True)
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        if not self.stream.is_open:
            return
        if message["type"] == "http.response.start":
            status = message["status"]
            reason = http.client.responses.get(status, "")
            headers = list(message.get("headers", []))
            if self not in self._shared.admitted and (b"connection", b"close") not in headers:
                headers.append((b"connection", b"close"))
            head = h11.Response(status_code=status, reason=reason, headers=headers)
            self.stream.write(self._http.send(head))
            return
        if message.get("body") and not self._omits_body:
            self.stream.write(self._http.send(h11.Data(data=message["body"])))
        if not message.get("more_body"):
            self.stream.write(self._http.send(h11.EndOfMessage()))

    async def _reject(self, status: int) -> None:
        """Send an error response, unless another response has begun."""
        if self._websocket is None and self._http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            response = PlainTextResponse(http.client.responses[status], status, {"Connection": "close"})
            await response({"type": "http"}, self._receive, self._send)
