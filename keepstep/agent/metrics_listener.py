"""An optional HTTP server for GET /metrics.

Requests are limited in time and size. They need one of the job's tokens, unless loopback clients are
exempted.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import importlib
import ipaddress
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus

from keepstep.errors import UsageError
from keepstep.wire.transport.address import format_address
from keepstep.wire.transport.auth import read_token, same_token

REQUEST_TIMEOUT_S = 5.0
MAX_REQUEST_BYTES = 16 << 10
MAX_CONNECTIONS = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricsAddress:
    """The address to listen on. If `open` is set, loopback clients need no token."""

    port: int
    host: str = "127.0.0.1"
    open: bool = False


class MetricsListener:
    """Serves `text()`. Call `run` in the agent's event loop; `url` is set once it is listening."""

    def __init__(
        self, address: MetricsAddress | None, token: str, text: Callable[[], bytes], content_type: str
    ) -> None:
        self._address = address
        self._token, self._read_token = token, read_token(token)
        self._text = text
        self._content_type = content_type
        self._connections: set[asyncio.Task[None]] = set()
        self.url = ""

    async def run(self) -> None:
        """Listen until cancelled, if an address is configured. Raises UsageError if the port cannot be bound."""
        if self._address is None:
            return
        await asyncio.to_thread(importlib.import_module, "h11")
        host, port = self._address.host, self._address.port
        try:
            server = await asyncio.start_server(self._accept, host, port, limit=MAX_REQUEST_BYTES)
        except OSError as error:
            why = "is in use" if error.errno == errno.EADDRINUSE else f"cannot be bound: {error.strerror}"
            raise UsageError(f"--metrics-port {port} on {host} {why}") from None
        self.url = f"http://{format_address(*server.sockets[0].getsockname()[:2])}/metrics"
        try:
            await asyncio.Future()
        finally:
            server.close()
            for task in self._connections:
                task.cancel()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= MAX_CONNECTIONS:
            writer.transport.abort()
            return
        task = asyncio.create_task(self._serve(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one request and close the connection."""
        writer.transport.set_write_buffer_limits(0)  # `drain` then waits for the last byte
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                head = await reader.readuntil(b"\r\n\r\n")
                writer.write(self._respond(head, writer.get_extra_info("peername")))
                await writer.drain()
        except (OSError, EOFError, asyncio.LimitOverrunError):
            pass  # the client has left, or has exceeded a limit
        finally:
            writer.transport.abort()

    def _respond(self, head: bytes, peer: tuple[str, int]) -> bytes:
        """Return the response to the head of a request."""
        import h11  # not at the top, because every launch command imports this module

        connection = h11.Connection(h11.SERVER)
        connection.receive_data(head)
        request = None
        with contextlib.suppress(h11.RemoteProtocolError):
            request = connection.next_event()
        headers = {"content-type": "text/plain; charset=utf-8", "connection": "close"}
        if not isinstance(request, h11.Request):
            status, body = 400, b"invalid request\n"
        elif not self._is_authorized(
            dict(request.headers).get(b"authorization", b"").decode("latin-1"), peer
        ):
            status, body = 401, b"this job's token is missing or wrong\n"
            headers["www-authenticate"] = "Bearer"
        elif request.method not in (b"GET", b"HEAD"):
            status, body = 405, b"only GET\n"
            headers["allow"] = "GET, HEAD"
        elif request.target.partition(b"?")[0] != b"/metrics":
            status, body = 404, b"only /metrics is here\n"
        else:
            status, body = 200, self._text()
            headers["content-type"] = self._content_type
        headers["content-length"] = str(len(body))
        response = h11.Response(
            status_code=status, reason=HTTPStatus(status).phrase, headers=[*headers.items()]
        )
        return connection.send(response) + (b"" if head.startswith(b"HEAD ") else body)

    def _is_authorized(self, authorization: str, peer: tuple[str, int]) -> bool:
        if (
            self._address is not None
            and self._address.open
            and ipaddress.ip_address(peer[0].partition("%")[0]).is_loopback
        ):
            return True
        scheme, _, token = authorization.partition(" ")
        full, reader = same_token(token.strip(), self._token), same_token(token.strip(), self._read_token)
        return scheme.lower() == "bearer" and (full or reader)
