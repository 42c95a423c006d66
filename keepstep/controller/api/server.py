"""The controller's listening socket, plain or TLS, and the limit on its connections.

`asgi` limits each client, as `keepstep.agent.peers.server` does on the agents.
Authorization is in `app`.
The timeout for an agent's hello is in `keepstep.controller.agents.connection`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import resource
import socket
import time

from starlette.applications import Starlette

from keepstep.controller.api.asgi import JOIN_PATH, AsgiConnection, AsgiConnections
from keepstep.controller.api.stream import has_left
from keepstep.errors import UsageError
from keepstep.wire.transport.address import format_address
from keepstep.wire.transport.tls import TlsFiles

BACKLOG = 2048
MAX_CLIENTS = 4096  # connections other than the agents'
MIN_STAY_S = 1.0  # a younger connection is not closed to make room, because it may be an agent's
_RETRY_S = 0.02
_STOP_TIMEOUT_S = 3
# How an agent's and a prober's requests begin, without TLS. Anybody can send this, so it only selects a queue.
_JOIN_PREFIXES = (b"GET /agent ", b"GET /prober ", f"GET {JOIN_PATH} ".encode())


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
        self._connections = AsgiConnections(app, tls.server() if tls is not None else None)
        self.unauthenticated = self._connections.unauthenticated
        self._accepting: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start serving. Connections made before the task first runs wait in the backlog."""
        self._sock.setblocking(False)
        if hasattr(socket, "TCP_DEFER_ACCEPT"):
            # The kernel then holds a connection back for a second, or until its first bytes can select its queue.
            self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)
        self._accepting = asyncio.create_task(self._accept_all(), name="controller-server")

    async def stop(self) -> None:
        """Close the listener and all connections, within a few seconds."""
        if self._accepting is not None:
            self._accepting.cancel()
            await asyncio.wait({self._accepting})
        self._sock.close()
        self._connections.is_stopping = True
        for connection in self._connections.all:
            connection.shut_down()
        tasks = [connection.task for connection in self._connections.all]
        # The timeout cancels the tasks, which abort their connections.
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), _STOP_TIMEOUT_S)

    async def _accept_all(self) -> None:
        # Clients must leave files for the agents' connections, and for the workers that a recovery starts.
        open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        limit = MAX_CLIENTS if open_files == resource.RLIM_INFINITY else min(MAX_CLIENTS, open_files // 2)
        while True:
            await connection_waits(self._sock)
            try:
                while True:
                    await self._connections.connection_budget.take_turn("accept")
                    if not self._accept(limit):
                        break
            except BlockingIOError:
                continue
            except OSError:
                pass  # such as a lack of files or memory
            await asyncio.sleep(_RETRY_S)

    def _accept(self, limit: int) -> bool:
        """Accept a connection, or return False if there is no room for it. Raises OSError."""
        shared = self._connections
        oldest = None
        if len(shared.unauthenticated) + len(shared.admitted) >= limit:
            oldest, since_s = next(iter((shared.unauthenticated or shared.admitted).items()))
            if time.monotonic() < since_s + MIN_STAY_S:
                return False
        sock, address = self._sock.accept()
        if (shared.connection_budget.is_exhausted or shared.request_budget.is_exhausted) and has_left(sock):
            sock.close()
            return True
        if oldest is not None:
            oldest.evict()
        # Each host has its own queues, so that its clients delay no other host's agent.
        AsgiConnection(shared, sock, queue_key=(address[0], _is_joining(sock)))
        return True


async def connection_waits(listener: socket.socket) -> None:
    """Return once a client has connected, without accepting it."""
    loop, connected = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listener, connected.set)
    try:
        await connected.wait()
    finally:
        loop.remove_reader(listener)


def _is_joining(sock: socket.socket) -> bool:
    try:
        return sock.recv(32, socket.MSG_PEEK | socket.MSG_DONTWAIT).startswith(_JOIN_PREFIXES)
    except OSError:
        return False
