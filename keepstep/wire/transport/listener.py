"""A TCP listener that authenticates each connection (`keepstep.wire.transport.handshake`) and serves it on its own thread."""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable

from keepstep.errors import WireError
from keepstep.wire.messages import PeerHello
from keepstep.wire.transport import framing
from keepstep.wire.transport.address import format_address
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.wire.transport.handshake import MAX_GREETING_BYTES, ListenerHandshake

MAX_UNAUTHENTICATED = 64  # one more displaces the oldest
# An idle connection to a lost node is closed after a minute.
_TCP_OPTIONS = {
    socket.TCP_NODELAY: 1,
    socket.TCP_KEEPIDLE: 30,
    socket.TCP_KEEPINTVL: 10,
    socket.TCP_KEEPCNT: 3,
}


class ThreadedListener:
    """Serves `role` on a free port of `host` until `close`. The constructor raises OSError if it cannot listen.

    Args:
        serve: Handles an authenticated connection on its daemon thread. The connection is closed when this
            returns or raises OSError or WireError.
        hello_timeout_s: The limit for TLS and the handshake together, and the connection's initial timeout.
        max_connections: Further connections are closed at once.
        rejection_reason: Returns why an authenticated caller is rejected, or None. It must be thread-safe.
    """

    def __init__(
        self,
        host: str,
        token: str,
        role: str,
        serve: Callable[[BulkConnection, PeerHello], None],
        *,
        tls: ssl.SSLContext | None,
        hello_timeout_s: float,
        max_connections: int,
        node: str = "",
        rejection_reason: Callable[[PeerHello], str | None] = lambda hello: None,
    ) -> None:
        self._token, self._role, self._node, self._tls = token, role, node, tls
        self._serve, self._rejection_reason = serve, rejection_reason
        self._hello_timeout_s, self._max_connections = hello_timeout_s, max_connections
        self._changed = threading.Condition()
        self._hellos: dict[BulkConnection, PeerHello | None] = {}  # oldest first; None until authenticated
        self._closed = threading.Event()
        family, kind, protocol, _, local = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        self._socket = socket.socket(family, kind, protocol)
        self._thread = threading.Thread(target=self._accept, name=f"keepstep-{role}-listener", daemon=True)
        try:
            self._socket.bind(local)
            self._socket.listen(max_connections)
            self.address = format_address(host, self._socket.getsockname()[1])
            self._thread.start()
        except BaseException:
            self._socket.close()
            raise

    def abort_rejected(self) -> None:
        """Abort the connections of the callers that `rejection_reason` no longer accepts."""
        with self._changed:
            hellos = dict(self._hellos)
        for connection, hello in hellos.items():
            if hello is not None and self._rejection_reason(hello) is not None:
                connection.abort()

    def close(self, timeout_s: float) -> None:
        """Free the port, abort all connections, and wait up to `timeout_s` for their threads. Idempotent."""
        self._closed.set()
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # wakes accept(); close() alone would not
        self._thread.join(timeout_s)
        self._socket.close()
        with self._changed:
            for connection in self._hellos:
                connection.abort()
            self._changed.wait_for(lambda: not self._hellos, timeout_s)

    def _accept(self) -> None:
        while not self._closed.is_set():
            try:
                self._start(self._socket.accept()[0])
            except OSError:  # closed, or out of file descriptors for now
                self._closed.wait(0.05)

    def _start(self, sock: socket.socket) -> None:
        connection = BulkConnection()
        connection.attach(sock)
        name = f"keepstep-{self._role}-connection"
        with self._changed, contextlib.suppress(RuntimeError):  # no more threads
            if len(self._hellos) < self._max_connections and not self._closed.is_set():
                threading.Thread(target=self._run, args=(connection,), name=name, daemon=True).start()
                self._hellos[connection] = None
                unauthenticated = [other for other, hello in self._hellos.items() if hello is None]
                for oldest in unauthenticated[:-MAX_UNAUTHENTICATED]:
                    oldest.abort()
                return
        sock.close()

    def _run(self, connection: BulkConnection) -> None:
        try:
            self._serve(connection, self._authenticate(connection))
        except (OSError, WireError):
            pass  # the caller sees the failure too, and reports it
        finally:
            with self._changed:
                connection.close()
                del self._hellos[connection]
                self._changed.notify_all()

    def _authenticate(self, connection: BulkConnection) -> PeerHello:
        sock, left_s = connection.socket, self._hello_timeout_s
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _TCP_OPTIONS.items():
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
        sock.settimeout(left_s)
        if self._tls is not None:
            started_s = time.monotonic()
            sock = self._tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
            connection.attach(sock)
            sock.do_handshake()
            left_s -= time.monotonic() - started_s
        handshake = ListenerHandshake(self._token, self._node, self.address, [self._role])
        sock.sendall(handshake.banner)
        hello, reply, reason = handshake.answer(_receive_greeting(sock, left_s), self._rejection_reason)
        if reason is None:
            with self._changed:
                self._hellos[connection] = hello
        connection.set_timeout(self._hello_timeout_s)
        connection.send_frame(reply)
        if reason is not None:
            raise WireError(reason)
        return hello


def _receive_greeting(sock: socket.socket, timeout_s: float) -> bytes:
    """Read the caller's frame within one deadline, however slowly it arrives. Nothing may follow it yet."""
    until_s, received = time.monotonic() + timeout_s, bytearray()
    while (greeting := framing.pop_frame(received, MAX_GREETING_BYTES)) is None:
        sock.settimeout(max(until_s - time.monotonic(), 0.001))
        if not (part := sock.recv(MAX_GREETING_BYTES)):
            raise ConnectionResetError("the peer closed the connection")
        received += part
    return greeting
