"""Private ports for the script's listeners, in a process that runs beside the rank that has the real ones."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import threading
import time
from dataclasses import dataclass
from typing import Any

from keepstep import clock
from keepstep.patching.patches import Patches
from keepstep.transparent import notices
from keepstep.transparent.sandbox.network.peers import SocketAddress, socket_inode

CLAIM_TIMEOUT_S = 1800.0  # a migration's source exits only after the target's first step
_CLAIM_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class _Listener:
    """A socket that has `private_port`, although the script has passed `address` to `bind`."""

    descriptor: int
    inode: int | None
    address: tuple[Any, ...]
    wanted: SocketAddress
    private_port: int

    def is_open(self) -> bool:
        return socket_inode(self.descriptor) == self.inode


class PrivatePorts:
    """Binds free ports in place of fixed ones, and leads the script's own connections there.

    Args:
        only_if_taken: Replace only TCP ports that are in use, as a migration's target does until `claim_real_ports`.
    """

    def __init__(self, *, only_if_taken: bool) -> None:
        self._only_if_taken = only_if_taken
        self._listeners: list[_Listener] = []
        self._pid = os.getpid()
        self._patches = Patches(removed_in_child=lambda: None)
        self._patches.method(socket.socket, "bind", self._bind)
        for name in ("connect", "connect_ex", "sendto"):
            self._patches.method(socket.socket, name, self._redirect)

    def _bind(self, original: Any, sock: socket.socket, address: Any) -> None:
        wanted = SocketAddress.from_argument(sock, address)
        if wanted is None or not wanted.port:
            return original(sock, address)
        if self._only_if_taken:
            try:
                return original(sock, address)
            except OSError as error:
                can_claim = wanted.protocol == "tcp" and os.getpid() == self._pid
                if error.errno != errno.EADDRINUSE or not can_claim:
                    raise
        original(sock, _with_port(address, 0))
        descriptor = sock.fileno()
        self._listeners.append(
            _Listener(descriptor, socket_inode(descriptor), address, wanted, sock.getsockname()[1])
        )
        return None

    def _redirect(self, original: Any, sock: socket.socket, *args: Any) -> Any:
        peer = SocketAddress.from_argument(sock, args[-1] if args else None)
        if peer is None:
            return original(sock, *args)
        for listener in self._listeners:
            is_its_port = (peer.port, peer.protocol) == (listener.wanted.port, listener.wanted.protocol)
            if is_its_port and listener.is_open() and peer.is_on_this_host():
                return original(sock, *args[:-1], _with_port(args[-1], listener.private_port))
        return original(sock, *args)

    def claim_real_ports(self) -> None:
        """Remove the patches, and move each listener to its real port as soon as that is free. Does not block."""
        self._patches.remove()
        for listener in self._listeners:
            threading.Thread(target=_claim, args=(listener,), name="keepstep-port", daemon=True).start()


def _with_port(address: tuple[Any, ...], port: int) -> tuple[Any, ...]:
    return (address[0], port, *address[2:])


def _claim(listener: _Listener) -> None:
    deadline_s = clock.running_s() + CLAIM_TIMEOUT_S
    while listener.is_open():
        with contextlib.suppress(OSError):
            _move(listener)
            return
        if clock.running_s() > deadline_s:
            notices.add(
                f"port {listener.wanted.port} was still in use {CLAIM_TIMEOUT_S:.0f} s after a migration, so the "
                f"script listens on port {listener.private_port} instead. Give each rank a port of its own"
            )
            return
        time.sleep(_CLAIM_POLL_S)


def _move(listener: _Listener) -> None:
    """Bind the same socket again, because a server's epoll would not follow another one. Raises OSError."""
    # SOCK_NONBLOCK keeps the constructor from applying the default timeout, which would change the script's socket.
    with socket.socket(
        type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=os.dup(listener.descriptor)
    ) as sock:
        with socket.socket(sock.family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if sock.family == socket.AF_INET6:
                option = (socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
                probe.setsockopt(*option, sock.getsockopt(*option))
            probe.bind(listener.address)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.shutdown(socket.SHUT_RD)  # Linux then releases a port that it has chosen itself
        try:
            sock.bind(listener.address)
        finally:
            sock.listen()
