"""Addresses of other nodes' agents, and connections from this worker to them.

The addresses come from the latest announcement. A dial function passes each socket to its owner before
blocking on it, so that another thread can abort it at any time. Both sides authenticate with the job's token
(`keepstep.wire.transport.handshake`), over TLS if it is configured.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal

from keepstep.core.actions import Announce
from keepstep.core.timeouts import HANDSHAKE_S_PER_RANK
from keepstep.core.types import Generation
from keepstep.errors import ProtectionError, WireError
from keepstep.wire import codec
from keepstep.wire.messages import PROTOCOL_VERSION, PeerHello
from keepstep.wire.mirrors import MirrorListening
from keepstep.wire.transport import framing
from keepstep.wire.transport.agent_socket import connect_to_agent
from keepstep.wire.transport.dial import SocketCallback as SocketCallback
from keepstep.wire.transport.dial import dial
from keepstep.worker.process.connections.agent_client import Identity

CONNECT_TIMEOUT_S = 10.0

Dial = Callable[[SocketCallback], socket.socket]


@dataclass(frozen=True, slots=True)
class PeerRoute:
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
        self._backups: Mapping[str, str] = {}
        self._mirror_nodes: Mapping[int, str] = {}
        self._former_mirror_nodes: Mapping[int, str] = {}
        self._mirror_owners: Mapping[int, int] = {}
        self.mirrors_pending = True  # the controller has not decided yet which ranks are mirrored
        self.fresh_since = 0  # the last generation that has started all ranks

    def note(self, announce: Announce) -> None:
        """Apply an announcement, even a repeated one for the same generation: an agent's port may have
        changed.
        """
        if announce.generation.number >= self._number:
            self._number = announce.generation.number
            self._peers, self._backups = announce.peers, announce.backups_of(self._identity.node)
            self._mirror_nodes, self.mirrors_pending = announce.mirrors, announce.mirrors_pending
            self._former_mirror_nodes = announce.former_mirrors
            self._mirror_owners = announce.mirror_owners
            self.fresh_since = (
                announce.generation.number if announce.generation.fresh else announce.fresh_since
            )

    @property
    def has_mirrors(self) -> bool:
        """Whether any rank of the job is mirrored."""
        return bool(self._mirror_nodes)

    def mirror_node(self, rank: int) -> str:
        """Return the node that is to hold the mirror of `rank`, or "" if the rank is not mirrored."""
        return self._mirror_nodes.get(rank, "")

    def mirror_owner(self, rank: int) -> int:
        """Return the rank whose mirror would restore `rank`, which is that rank itself unless it shares one."""
        return self._mirror_owners.get(rank, rank)

    def mirror_sharers(self, owner: int) -> list[int]:
        """Return the other ranks that the mirror of `owner` would restore."""
        return [rank for rank, its_owner in self._mirror_owners.items() if its_owner == owner]

    def covering_node(self, rank: int) -> str:
        """Like `mirror_node`, but return the previous node while the mirror moves."""
        return self._former_mirror_nodes.get(rank) or self.mirror_node(rank)

    @property
    def backups(self) -> list[PeerRoute]:
        """The backup nodes for this worker's per-rank state: two, one or none."""
        return [PeerRoute(node, address) for node, address in self._backups.items()]

    @property
    def own_route(self) -> PeerRoute | None:
        """This node's agent, once its address has been announced."""
        node = self._identity.node
        return PeerRoute(node, address) if (address := self._peers.get(node)) else None

    def has_lost(self, route: PeerRoute) -> bool:
        """Return whether an agent is known to be gone. A drill gets no announcements, and knows of none."""
        peers = self._peers
        return bool(peers) and peers.get(route.node) != route.address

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
        limit_s = CONNECT_TIMEOUT_S + HANDSHAKE_S_PER_RANK * len(generation.ranks)
        # A restarted agent may have another port.
        return lambda on_socket: self.dial(
            PeerRoute(node, self._peers.get(node) or address), "store", on_socket, limit_s
        )

    def dial(
        self,
        route: PeerRoute,
        role: Literal["store", "keep", "mirror"],
        on_socket: SocketCallback,
        timeout_s: float = CONNECT_TIMEOUT_S,
    ) -> socket.socket:
        """Open an authenticated connection to another node's agent. Raises OSError, ProtectionError,
        WireError.
        """
        identity = self._identity
        hello = PeerHello(
            version=PROTOCOL_VERSION, node=identity.node, to=route.address, role=role, worker=identity.worker
        )
        return dial(hello, identity.token, self._tls, on_socket, timeout_s)

    def dial_mirror(self, node: str, on_socket: SocketCallback, rail: str | None = None) -> socket.socket:
        """Like `dial`, for the mirror listener of `node`, which may be this worker's own.

        Args:
            rail: One of the listener's addresses, if they are known already.
        """
        if rail is not None:
            return self.dial(PeerRoute(node, rail), "mirror", on_socket)
        address = self._peers.get(node, "")
        if not address:
            raise ProtectionError(f"the address of {node} is unknown")
        return self.dial_mirror_at(PeerRoute(node, address), on_socket)

    def dial_mirror_at(self, route: PeerRoute, on_socket: SocketCallback) -> socket.socket:
        """Like `dial`, for the mirror listener of the agent at `route`."""
        with self.dial(route, "mirror", on_socket) as sock:
            referral = codec.decode(framing.recv_frame(sock) or b"")
        if not isinstance(referral, MirrorListening):
            raise WireError(f"expected MirrorListening, got {type(referral).__name__}")
        return self.dial(PeerRoute(route.node, referral.address), "mirror", on_socket)


def _dial_own_agent(identity: Identity, on_socket: SocketCallback) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        on_socket(sock)
        sock.settimeout(CONNECT_TIMEOUT_S)
        connect_to_agent(sock, identity.socket_path)
        framing.send_frame(sock, codec.encode(identity.hello("store")))
    except BaseException:
        sock.close()
        raise
    return sock
