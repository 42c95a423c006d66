"""Opens the prober's UDP sockets, one per flow, and reads their drop counters."""

from __future__ import annotations

import ipaddress
import socket
import struct
from collections.abc import Sequence
from contextlib import ExitStack, suppress

from keepstep.errors import UsageError, in_short
from keepstep.monitor.network.messages import FLOWS_PER_PAIR, ProbedNetwork

_SO_NO_CHECK, _SO_MEMINFO = 11, 55
_IP_UNICAST_IF, _IPV6_UNICAST_IF = 50, 76
_MEMINFO = struct.Struct("9I")  # ends with SK_MEMINFO_DROPS
_RECEIVE_BUFFER_BYTES = 1 << 20  # the kernel caps this at net.core.rmem_max


def open_sockets(address: str, first_port: int) -> list[socket.socket]:
    """Bind non-blocking sockets to consecutive ports, or to free ones for port 0. Raises UsageError."""
    if not 0 <= first_port <= 65536 - FLOWS_PER_PAIR:
        raise UsageError(f"the first probe port is {first_port}: use 0 to {65536 - FLOWS_PER_PAIR}")
    family, numeric = _resolve(address)
    sockets = []
    with ExitStack() as stack:
        for flow in range(FLOWS_PER_PAIR):
            port = first_port and first_port + flow
            try:
                udp = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
                udp.bind((numeric, port))
            except OSError as error:
                raise UsageError(
                    f"cannot bind UDP port {port} on {numeric}: {in_short(error)}; "
                    f"use an address of this host and {FLOWS_PER_PAIR} free ports"
                ) from None
            udp.setblocking(False)
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
            # Without a UDP checksum (IPv4 only), a damaged probe reaches the peer's CRC check. Otherwise the
            # peer's kernel would count it like an overflow of the socket.
            with suppress(OSError):
                udp.setsockopt(socket.SOL_SOCKET, _SO_NO_CHECK, 1)
            sockets.append(udp)
        stack.pop_all()
    return sockets


def direct_sockets(sockets: Sequence[socket.socket], network: ProbedNetwork) -> None:
    """Set the traffic class, and send a rail's probes through its own interface. Raises OSError.

    Routes alone would use one interface for all rails in a subnet, and the default route for a rail that is
    down. SO_BINDTODEVICE would also discard probes that arrive on another interface, which is not loss.
    """
    for udp in sockets:
        level, traffic_class, interface = (
            (socket.IPPROTO_IPV6, socket.IPV6_TCLASS, _IPV6_UNICAST_IF)
            if udp.family == socket.AF_INET6
            else (socket.IPPROTO_IP, socket.IP_TOS, _IP_UNICAST_IF)
        )
        if network.traffic_class:
            udp.setsockopt(level, traffic_class, network.traffic_class)
        if network.name and network.interface:
            udp.setsockopt(level, interface, socket.if_nametoindex(network.interface).to_bytes(4, "big"))


def count_drops(sockets: Sequence[socket.socket]) -> int | None:
    """Return how many datagrams the sockets have dropped, or None if the kernel does not say.

    Unlike SO_RXQ_OVFL, this does not have to wait for the next datagram that is not dropped.
    """
    try:
        replies = [udp.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size) for udp in sockets]
        return sum(_MEMINFO.unpack(reply)[-1] for reply in replies)
    except (OSError, struct.error):
        return None


def _resolve(address: str) -> tuple[socket.AddressFamily, str]:
    try:
        found = socket.getaddrinfo(address.strip("[]"), None, type=socket.SOCK_DGRAM)
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot resolve {address!r}: {in_short(error)}; use an IP address") from None
    # Prefer IPv4, so that hosts with and without IPv6 can probe each other.
    family, _, _, _, location = min(found, key=lambda entry: entry[0] != socket.AF_INET)
    parsed = ipaddress.ip_address(location[0])
    if parsed.is_unspecified or parsed.is_multicast or (parsed.version == 6 and parsed.is_link_local):
        raise UsageError(
            f"cannot probe from {address!r}: use the address at which other hosts reach this one"
        )
    return family, str(location[0])
