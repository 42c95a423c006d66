"""Addresses of other nodes' agents, and connections from this worker to them.

The addresses come from the latest announcement. A dial function passes each socket to its owner before
blocking on it, so that another thread can abort it at any time. Both sides authenticate with the job's token
(`keepstep.wire.auth`), over TLS if it is configured.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal

from keepstep.core.actions import Announce
from keepstep.core.types import Generation
from keepstep.errors import ProtectionError, WireError
from keepstep.trainer.runtime.agent_client import Identity
from keepstep.wire import auth, codec, framing
from keepstep.wire.address import parse_address
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, PeerHello, PeerWelcome

CONNECT_TIMEOUT_S = 10.0

SocketCallback = Callable[[socket.socket], None]  # receives each socket before anything blocks on it
Dial = Callable[[SocketCallback], socket.socket]


@dataclass(frozen=True, slots=True)
class Route:
    """The name and address of another node's agent."""

    node: str
    address: str


class PeerDirectory:
    """The other nodes, according to the latest announcement. Safe to use from any thread."""

    def __init__(self, identity: Identity, tls: ssl.SSLContext | None = None) -> None:
        self._identity = identity
        self._tls = tls
        self._number = -1
        self._peers: Mapping[str, str] = {}
        self._backup_nodes: Mapping[str, str] = {}

    def note(self, announce: Announce) -> None:
        """Apply an announcement, even a repeated one for the same generation: an agent's port may have
        changed.
        """
        if announce.generation.number >= self._number:
            self._number = announce.generation.number
            self._peers, self._backup_nodes = announce.peers, announce.keepers

    @property
    def backup(self) -> Route | None:
        """The backup node for this worker's per-rank state, or None if there is none."""
        node = self._backup_nodes.get(self._identity.node, "")
        address = self._peers.get(node, "")
        return Route(node, address) if address and node != self._identity.node else None

    def dial_store(self, generation: Generation) -> Dial:
        """Return a dial function for the store of `generation`, on this node's agent or a remote one."""
        identity, node = self._identity, generation.store
        if node in ("", identity.node):
            return lambda on_socket: _dial_own_agent(identity, on_socket)
        address = self._peers.get(node, "")
        if not address:
            raise ProtectionError(
                f"the store of generation {generation.number} is on {node}, whose address is unknown"
            )
        return lambda on_socket: self.dial(Route(node, address), "store", on_socket)

    def dial(
        self,
        route: Route,
        role: Literal["store", "keep"],
        on_socket: SocketCallback,
        timeout_s: float = CONNECT_TIMEOUT_S,
    ) -> socket.socket:
        """Open an authenticated connection to another node's agent. Raises OSError, ProtectionError,
        WireError.
        """
        identity = self._identity
        host, port = parse_address(route.address)
        family, kind, protocol, _, remote = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        sock = socket.socket(family, kind, protocol)
        try:
            on_socket(sock)
            sock.settimeout(timeout_s)
            sock.connect(remote)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if self._tls is not None:
                sock = self._tls.wrap_socket(sock, server_hostname=host)
                on_socket(sock)
            hello = PeerHello(
                version=PROTOCOL_VERSION,
                node=identity.node,
                to=route.address,
                role=role,
                worker=identity.worker,
            )
            _handshake(sock, identity.token, hello)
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


def _dial_own_agent(identity: Identity, on_socket: SocketCallback) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        on_socket(sock)
        sock.settimeout(CONNECT_TIMEOUT_S)
        sock.connect(identity.socket_path)
        framing.send_frame(sock, codec.encode(identity.hello("store")))
    except BaseException:
        sock.close()
        raise
    return sock
