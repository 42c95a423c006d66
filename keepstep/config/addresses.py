"""Parse endpoints, and resolve host names, interfaces and subnets to addresses of this machine.

A name may resolve to several addresses of any family. Nothing here listens or connects.
"""

from __future__ import annotations

import ipaddress
import os
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit

from keepstep.config.interfaces import (
    configured_interfaces,
    describe_interfaces,
    is_subnet,
    select_interfaces,
)
from keepstep.errors import UsageError
from keepstep.wire.transport.address import format_address, parse_address

RENDEZVOUS_PORT = 29400  # torchrun's default
MASTER_PORT = 29500  # torchrun's default for --master-port


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A host (name or address) and a port. Port 0 means any free port.

    `named` is true if the user gave the host, in which case its TLS certificate must match it. It is false
    after a failover, when the controller is known only by its address.
    """

    host: str
    port: int
    named: bool = True

    def __str__(self) -> str:
        return format_address(self.host, self.port)

    def url(self, *, tls: bool) -> str:
        return f"{'https' if tls else 'http'}://{self}"


def parse_endpoint(text: str, default_port: int = RENDEZVOUS_PORT) -> Endpoint:
    """Parse HOST:PORT, HOST, [V6]:PORT or a bare IPv6 address.

    Raises ValueError with a message that is meant to follow the flag's name.
    """
    text = text.strip()
    wrong = ValueError(f"must be HOST:PORT (an IPv6 address in brackets), not {text!r}")
    bare = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    if is_address(bare):
        return Endpoint(bare, default_port)
    if ":" not in text:
        if not text or any(c.isspace() or c in "/[]" for c in text):
            raise wrong
        return Endpoint(text, default_port)
    if text.endswith(":0"):
        host = text.removesuffix(":0")
        text = f"{host}:1"
        return Endpoint(_parsed(text, wrong)[0], 0)
    return Endpoint(*_parsed(text, wrong))


def _parsed(text: str, wrong: ValueError) -> tuple[str, int]:
    try:
        return parse_address(text)
    except ValueError:
        raise wrong from None


def parse_join(text: str) -> tuple[Endpoint, bool | None]:
    """Parse --join (HOST:PORT or a URL). Also return whether the scheme uses TLS; None without a scheme."""
    tls: bool | None = None
    if "://" in text:
        parts = urlsplit(text)
        schemes = {"http": False, "ws": False, "https": True, "wss": True}
        if parts.scheme not in schemes or not parts.netloc or parts.path not in ("", "/", "/agent"):
            raise ValueError(f"must be HOST:PORT or http://HOST:PORT, not {text!r}")
        if parts.username is not None or parts.query:
            raise ValueError("must not contain credentials or a query: pass the token with --token-file")
        text, tls = parts.netloc, schemes[parts.scheme]
    return parse_endpoint(text), tls


def is_address(text: str) -> bool:
    """Return whether the text is an IPv4 or IPv6 address rather than a name."""
    try:
        ipaddress.ip_address(text.partition("%")[0])
    except ValueError:
        return False
    return True


def is_wildcard(host: str) -> bool:
    """Return whether the host is 0.0.0.0 or ::."""
    return is_address(host) and ipaddress.ip_address(host.partition("%")[0]).is_unspecified


def is_loopback(host: str) -> bool:
    """Return whether the host is a loopback address. False for any name."""
    return is_address(host) and ipaddress.ip_address(host.partition("%")[0]).is_loopback


def addresses_of(host: str) -> list[tuple[socket.AddressFamily, tuple[object, ...]]]:
    """Resolve a host to socket addresses with port 0, loopback addresses last. Raises OSError."""
    found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    unique = dict.fromkeys((family, address) for family, _, _, _, address in found)
    return sorted(unique, key=lambda one: is_loopback(str(one[1][0])))


def interface_address(text: str, flag: str) -> str | None:
    """Return this machine's address on an interface or in a subnet, or None if `text` is neither.

    Raises UsageError for a subnet in which this machine has no address.
    """
    if not is_address(text) and (selected := select_interfaces(text)):
        return max(selected, key=lambda entry: entry.is_up).address
    if is_subnet(text):
        raise UsageError(
            f"{flag} {text} contains no address of this machine, which has {describe_interfaces()}"
        )
    return None


def parse_bind(text: str) -> Endpoint:
    """Like `parse_endpoint`, but the host may be an interface or a subnet. Raises UsageError too."""
    for host in (text, text.rpartition(":")[0]):
        if (address := interface_address(host.strip("[]"), "--bind")) is not None:
            return parse_endpoint((f"[{address}]" if ":" in address else address) + text[len(host) :])
    return parse_endpoint(text)


def own_address(host: str, flag: str) -> str:
    """Resolve an address, interface, subnet or host name to an address of this machine. Raises UsageError."""
    if (selected := interface_address(host, flag)) is not None:
        return selected
    if is_wildcard(host):
        raise UsageError(
            f"{flag} {host} is not an address that other nodes can reach: use one of this machine's addresses"
        )
    try:
        candidates = addresses_of(host)
    except OSError:
        raise UsageError(
            f"{flag} {host} is neither an address, a resolvable name nor an interface with an address: "
            f"this machine has {describe_interfaces()}"
        ) from None
    for family, address in candidates:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            try:
                probe.bind(address)
            except OSError:
                continue
            return str(address[0])
    shown = ", ".join(str(address[0]) for _, address in candidates)
    what = f"{host} ({shown})" if shown != host else host
    raise UsageError(
        f"{flag} {what} is not an address of this machine: workers must listen on it, so the external "
        "address of a NAT router does not work"
    )


def training_address(
    control_address: str, environ: Mapping[str, str], log_line: Callable[[str, str], None]
) -> str:
    """Return the address for gloo, mirrors and state transfers of a node without --advertise.

    That is the first working interface that gloo's or else NCCL's setting selects, and otherwise
    `control_address`, the node's address on the controller's network. A job on loopback stays there.
    """
    if is_loopback(control_address):
        return control_address
    for setting, selected in configured_interfaces(environ).items():
        for entry in selected:
            if entry.is_up and not is_loopback(entry.address):
                log_line(
                    f"gloo, mirrors and state transfers use {entry.name} ({entry.address}), from {setting}",
                    "info",
                )
                return entry.address
        log_line(
            f"ignoring {setting}, which selects no interface that other nodes can reach: "
            f"this machine has {describe_interfaces()}",
            "warning",
        )
    return control_address


def node_addresses(
    advertise: str | None, local_address: str, log_line: Callable[[str, str], None]
) -> tuple[str, str]:
    """Return a node's advertised address, and the one on which it would host a controller. Raises UsageError.

    Args:
        advertise: The value of --advertise. An address or host name is used for both purposes, as a node behind
            NAT needs. An interface or subnet selects only the network for training.
        local_address: The node's address on its connection to the controller.
    """
    if advertise is None:
        return training_address(local_address, os.environ, log_line), local_address
    address = own_address(advertise, "--advertise")
    selects_network = interface_address(advertise, "--advertise") is not None and not is_loopback(address)
    return address, local_address if selects_network and not is_loopback(local_address) else address


def node_name(address: str) -> str:
    """Return the default node name, such as "node-10.0.0.7", "node-fe80--1-eth0", or "node-1" for ::1."""
    return "node-" + address.replace(":", "-").replace("%", "-").strip("-")
