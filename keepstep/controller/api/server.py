"""The controller's listening socket, plain or TLS.

`asgi` limits unauthenticated clients, as `keepstep.agent.peers.server` does on the agents.
Authorization is in `app`.
The timeout for an agent's hello is in `keepstep.controller.agents.connection`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import socket

from starlette.applications import Starlette

from keepstep.controller.api.asgi import AsgiConnection, AsgiConnections
from keepstep.errors import UsageError
from keepstep.wire.address import format_address
from keepstep.wire.tls import TlsFiles

BACKLOG = 2048
_STOP_TIMEOUT_S = 3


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
        self._tls_context = tls.server() if tls is not None else None
        self._connections = AsgiConnections(app)
        self.unauthenticated = self._connections.unauthenticated
        self._listening: asyncio.Task[asyncio.Server] | None = None

    def start(self) -> None:
        """Start serving. Connections made before the task first runs wait in the backlog."""
        listen = asyncio.get_running_loop().create_server(
            lambda: AsgiConnection(self._connections), sock=self._sock, ssl=self._tls_context, backlog=BACKLOG
        )
        self._listening = asyncio.create_task(listen, name="controller-server")

    async def stop(self) -> None:
        """Close the listener and all connections, within a few seconds."""
        if self._listening is not None:
            (await self._listening).close()
        self._sock.close()
        self._connections.is_stopping = True
        tasks = self._connections.tasks
        for connection in tasks:
            connection.shut_down()
        # The timeout cancels the tasks, which abort their connections.
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*tasks.values(), return_exceptions=True), _STOP_TIMEOUT_S)
