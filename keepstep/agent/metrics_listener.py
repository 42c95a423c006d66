"""An optional HTTP server for GET /metrics, on uvicorn.

Requests are limited in time and size. They need one of the job's tokens, unless loopback clients are
exempted.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from keepstep.errors import UsageError
from keepstep.wire.address import format_address
from keepstep.wire.auth import read_token, same_token

REQUEST_TIMEOUT_S = 5.0
MAX_REQUEST_BYTES = 16 << 10
MAX_CONNECTIONS = 16

log = logging.getLogger(__name__)
log.setLevel(logging.ERROR)  # uvicorn warns about each malformed request, so clients could flood the log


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
        self.url = ""

    async def run(self) -> None:
        """Listen until cancelled, if an address is configured. Raises UsageError if the port cannot be bound."""
        if self._address is None:
            return
        host, port = self._address.host, self._address.port
        new_protocol = await asyncio.to_thread(self._protocol_factory)
        try:
            server = await asyncio.get_running_loop().create_server(new_protocol, host, port)
        except OSError as error:
            why = "is in use" if error.errno == errno.EADDRINUSE else f"cannot be bound: {error.strerror}"
            raise UsageError(f"--metrics-port {port} on {host} {why}") from None
        self.url = f"http://{format_address(*server.sockets[0].getsockname()[:2])}/metrics"
        async with server:
            await server.serve_forever()

    def _protocol_factory(self) -> Callable[[], asyncio.Protocol]:
        """Import and configure the HTTP server. The imports are slow, so call this off the event loop."""
        from starlette.requests import Request
        from starlette.responses import PlainTextResponse
        from uvicorn import Config
        from uvicorn.protocols.http.h11_impl import H11Protocol
        from uvicorn.server import ServerState

        async def app(scope: Any, receive: Any, send: Any) -> None:
            request = Request(scope)
            if not self._is_authorized(request.headers.get("authorization", ""), scope["client"]):
                challenge = {"WWW-Authenticate": "Bearer"}
                response = PlainTextResponse("this job's token is missing or wrong\n", 401, challenge)
            elif request.method not in ("GET", "HEAD"):
                response = PlainTextResponse("only GET\n", 405, {"Allow": "GET, HEAD"})
            elif scope["path"] != "/metrics":
                response = PlainTextResponse("only /metrics is here\n", 404)
            else:
                response = PlainTextResponse(self._text(), 200, {"Content-Type": self._content_type})
            response.headers["Connection"] = "close"
            await response(scope, receive, send)

        class LimitedProtocol(H11Protocol):
            received_bytes = 0

            def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
                super().connection_made(transport)
                self.logger = log
                self.loop.call_later(REQUEST_TIMEOUT_S, transport.abort)
                if len(self.connections) > MAX_CONNECTIONS:
                    transport.abort()

            def data_received(self, data: bytes) -> None:
                self.received_bytes += len(data)
                if self.received_bytes > MAX_REQUEST_BYTES:
                    self.transport.abort()
                else:
                    super().data_received(data)

        # With proxy headers, a client could change the address that the loopback exemption checks.
        config = Config(
            app, http=LimitedProtocol, ws="none", lifespan="off", log_config=None, proxy_headers=False
        )
        config.load()
        state = ServerState()
        return lambda: LimitedProtocol(config, state, {})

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
