"""Opens an authenticated, blocking connection to a listener of an agent (`keepstep.wire.auth`)."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable

from keepstep.errors import ProtectionError, WireError
from keepstep.wire import auth, codec, framing
from keepstep.wire.address import parse_address
from keepstep.wire.messages import Fenced, PeerHello, PeerWelcome

SocketCallback = Callable[[socket.socket], None]  # receives each socket before anything blocks on it


def dial(
    hello: PeerHello, token: str, tls: ssl.SSLContext | None, on_socket: SocketCallback, timeout_s: float
) -> socket.socket:
    """Connect to the address `hello.to`. Raises OSError, ProtectionError (rejected) or WireError (bad peer)."""
    host, port = parse_address(hello.to)
    family, kind, protocol, _, remote = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    sock = socket.socket(family, kind, protocol)
    try:
        on_socket(sock)
        sock.settimeout(timeout_s)
        sock.connect(remote)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if tls is not None:
            sock = tls.wrap_socket(sock, server_hostname=host, do_handshake_on_connect=False)
            on_socket(sock)
            sock.do_handshake()
        _handshake(sock, token, hello)
    except BaseException:
        sock.close()
        raise
    return sock


def _handshake(sock: socket.socket, token: str, hello: PeerHello) -> None:
    """Run the client side of the handshake. Raises WireError (bad peer) or ProtectionError (rejected)."""
    banner = b""
    while len(banner) < auth.BANNER_BYTES:
        part = sock.recv(auth.BANNER_BYTES - len(banner))
        if not part:
            raise WireError("the peer closed the connection before the handshake")
        banner += part
    auth.check_banner(banner)
    greeting = auth.greet(token, banner, codec.encode(hello))
    framing.send_frame(sock, greeting)
    answer = framing.recv_frame(sock)
    if answer is None:
        raise WireError("the agent closed the connection: does it have this job's token?")
    message = codec.decode(auth.verify_reply(token, banner, greeting, answer))
    if isinstance(message, Fenced):
        raise ProtectionError(f"the agent rejected worker {hello.worker}: {message.reason}")
    if not isinstance(message, PeerWelcome):
        raise WireError(f"unexpected reply to a hello: {type(message).__name__}")
