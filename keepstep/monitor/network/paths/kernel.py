"""The Linux socket interfaces that tracing needs. None of them requires a privilege.

See ip(7), ipv6(7) and rtnetlink(7). Python 3.11 does not export all the constants.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import struct
from collections.abc import Sequence

Ancillary = Sequence[tuple[int, int, bytes]]

IP_RECVERR = 11
IP_RECVTTL = 12
IPV6_RECVERR = 25
SO_TIMESTAMPING = 37

_INT = struct.Struct("=i")
_TTL = ((socket.IPPROTO_IP, socket.IP_TTL), (socket.IPPROTO_IPV6, socket.IPV6_HOPLIMIT))
_ERROR = ((socket.IPPROTO_IP, IP_RECVERR), (socket.IPPROTO_IPV6, IPV6_RECVERR))
# The origin, type and code in struct sock_extended_err for "time exceeded in transit".
_EXPIRED_V4 = bytes((2, 11, 0))
_EXPIRED_V6 = bytes((3, 3, 0))
# RTMGRP_LINK, RTMGRP_IPV4_ROUTE and RTMGRP_IPV6_ROUTE. Routes over a link that goes down vanish unannounced.
_ROUTE_GROUPS = 0x1 | 0x40 | 0x400
_MAX_NOTIFICATIONS = 64


def enable_tracing(sock: socket.socket) -> None:
    """Deliver ICMP errors to the socket's error queue, and the TTL with each datagram."""
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, IPV6_RECVERR, 1)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, IP_RECVERR, 1)
        sock.setsockopt(socket.IPPROTO_IP, IP_RECVTTL, 1)


def send(sock: socket.socket, data: bytes, address: tuple[str, int], ttl: int) -> None:
    """Send a datagram with its own TTL and no transmit timestamp. A failure looks like a lost packet."""
    level, option = _TTL[sock.family == socket.AF_INET6]
    ancillary = [(level, option, _INT.pack(ttl)), (socket.SOL_SOCKET, SO_TIMESTAMPING, _INT.pack(0))]
    for _ in range(2):  # An ICMP error for an earlier packet fails the next call once.
        with contextlib.suppress(OSError):
            sock.sendmsg([data], ancillary, 0, address)
            return


def received_ttl(ancillary: Ancillary) -> int | None:
    """Return the TTL with which a datagram arrived."""
    for level, kind, data in ancillary:
        if (level, kind) in _TTL and len(data) == _INT.size:
            return int(_INT.unpack(data)[0])
    return None


def expired_at(ancillary: Ancillary) -> str | None:
    """Return the router that reported an expired TTL, or None for any other entry of the error queue."""
    for level, kind, data in ancillary:
        if (level, kind) in _ERROR:  # The router's sockaddr follows the 16 bytes of the error.
            if data[4:7] == _EXPIRED_V4 and len(data) >= 24:
                return socket.inet_ntop(socket.AF_INET, data[20:24])
            if data[4:7] == _EXPIRED_V6 and len(data) >= 40:
                return socket.inet_ntop(socket.AF_INET6, data[24:40])
    return None


class RouteWatcher:
    """Notices changes to this host's routes and links. Notices nothing where netlink is forbidden."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        try:
            kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
            self._socket = socket.socket(socket.AF_NETLINK, kind, socket.NETLINK_ROUTE)
            self._socket.bind((0, _ROUTE_GROUPS))
        except OSError:
            self.close()

    def changed(self) -> bool:
        """Return whether anything has changed since the last call."""
        if self._socket is None:
            return False
        for count in range(_MAX_NOTIFICATIONS):
            try:
                self._socket.recv(1)
            except OSError as error:
                if error.errno != errno.ENOBUFS:  # which means that notifications were dropped
                    return count > 0
        return True

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None
