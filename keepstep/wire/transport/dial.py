"""Opens an authenticated, blocking connection to a listener (`keepstep.wire.transport.handshake`)."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable

from keepstep.errors import ProtectionError, WireError
from keepstep.wire.messages import Fenced, PeerHello
from keepstep.wire.transport import framing
from keepstep.wire.transport.address import parse_address
from keepstep.wire.transport.handshake import BANNER_BYTES, CallerHandshake

SocketCallback = Callable[[socket.socket], None]  # receives each socket before anything blocks on it


def dial(
    hello: PeerHello,
    token: str,
    tls: ssl.SSLContext | None,
    on_socket: SocketCallback,
    timeout_s: float,
    before_read: SocketCallback = lambda sock: None,
) -> socket.socket:
    """Connect to the address `hello.to`. Raises OSError, ProtectionError (rejected) or WireError (bad peer).

    `before_read` is called before each wait for the listener's handshake. It may change the timeout, or raise.
    """
    host, port = parse_address(hello.to)
    sock = _connect(host, port, on_socket, timeout_s)
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if tls is not None:
            sock = tls.wrap_socket(sock, server_hostname=host, do_handshake_on_connect=False)
            on_socket(sock)
            sock.do_handshake()
        before_read(sock)
        if (banner := framing.recv_exactly(sock, BANNER_BYTES)) is None:
            raise WireError("the peer closed the connection before the handshake")
        handshake = CallerHandshake(token, banner, hello)
        framing.send_frame(sock, handshake.greeting)
        before_read(sock)
        if isinstance(reply := handshake.verify(framing.recv_frame(sock)), Fenced):
            raise ProtectionError(f"{hello.to} rejected the connection: {reply.reason}")
    except BaseException:
        sock.close()
        raise
    return sock


def _connect(host: str, port: int, on_socket: SocketCallback, timeout_s: float) -> socket.socket:
    """Try each address of `host`, like `socket.create_connection`, which has no hook for `on_socket`."""
    candidates = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    while True:
        family, kind, protocol, _, remote = candidates.pop(0)
        sock = None
        try:
            sock = socket.socket(family, kind, protocol)
            on_socket(sock)
            sock.settimeout(timeout_s)
            sock.connect(remote)
            return sock
        except BaseException as error:
            if sock is not None:
                sock.close()
            if not (candidates and isinstance(error, OSError)):
                raise
