"""This machine's network interfaces, selected by name, by subnet, or by gloo's and NCCL's settings."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import psutil

from keepstep.inputs.nccl import nccl_settings

GLOO_VARIABLE, NCCL_VARIABLE = "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"


@dataclass(frozen=True, slots=True)
class InterfaceAddress:
    """One address of a network interface. `is_up` is false if the link is disabled or has no carrier."""

    name: str
    address: str
    is_up: bool = True


def local_interfaces() -> list[InterfaceAddress]:
    """Return this machine's addresses, IPv4 first and otherwise in the kernel's order of interfaces.

    Link-local IPv6 addresses are left out, because their scope means nothing on another machine.
    """
    indices = {name: index for index, name in socket.if_nameindex()}
    down = {name for name, stats in psutil.net_if_stats().items() if not stats.isup}
    found = [
        InterfaceAddress(name, entry.address, name not in down)
        for name, entries in psutil.net_if_addrs().items()
        for entry in entries
        if entry.family in (socket.AF_INET, socket.AF_INET6) and "%" not in entry.address
    ]
    return sorted(found, key=lambda entry: (":" in entry.address, indices.get(entry.name.split(":")[0], 0)))


def is_subnet(text: str) -> bool:
    """Return whether the text is a subnet such as 10.1.0.0/16."""
    try:
        ipaddress.ip_network(text, strict=False)
    except ValueError:
        return False
    return "/" in text


def select_interfaces(selector: str) -> list[InterfaceAddress]:
    """Return one address of each interface that has this exact name, or is in this subnet."""
    found = local_interfaces()
    if is_subnet(selector):
        subnet = ipaddress.ip_network(selector, strict=False)
        return _first_of_each([entry for entry in found if ipaddress.ip_address(entry.address) in subnet])
    return _first_of_each([entry for entry in found if entry.name == selector])


def configured_interfaces(environ: Mapping[str, str]) -> dict[str, list[InterfaceAddress]]:
    """Return the interfaces that gloo and then NCCL are told to use, including those that are down.

    The keys are the settings, such as "NCCL_SOCKET_IFNAME=^docker,lo". A library without one has no key.
    """
    found = {}
    # Both libraries ignore a value of one character.
    if len(names := environ.get(GLOO_VARIABLE, "")) > 1:
        selected = [entry for name in names.split(",") for entry in select_interfaces(name)]
        found[f"{GLOO_VARIABLE}={names}"] = _first_of_each(selected)
    nccl = nccl_settings(environ)
    if len(pattern := nccl.get(NCCL_VARIABLE, "")) > 1:
        version = {"AF_INET": 4, "AF_INET6": 6}.get(nccl.get("NCCL_SOCKET_FAMILY", ""))
        selected = [
            entry
            for entry in local_interfaces()
            if matches_nccl(pattern, entry.name)
            and version in (None, ipaddress.ip_address(entry.address).version)
        ]
        found[f"{NCCL_VARIABLE}={pattern}"] = _first_of_each(selected)
    return found


def matches_nccl(pattern: str, name: str) -> bool:
    """Match a name against NCCL's list of prefixes. A leading "^" negates it; a "=" then asks for whole names."""
    listed = pattern.removeprefix("^")
    items = [prefix for item in listed.removeprefix("=").split(",") if (prefix := item.partition(":")[0])]
    is_listed = not items or (name in items if listed.startswith("=") else name.startswith(tuple(items)))
    return is_listed != pattern.startswith("^")


def describe_interfaces() -> str:
    """Return this machine's interfaces for a message, such as "lo (127.0.0.1), ib0 (10.1.0.7, down)"."""
    return ", ".join(
        f"{entry.name} ({entry.address}{'' if entry.is_up else ', down'})"
        for entry in _first_of_each(local_interfaces())
    )


def _first_of_each(addresses: Sequence[InterfaceAddress]) -> list[InterfaceAddress]:
    first: dict[str, InterfaceAddress] = {}
    for entry in addresses:
        first.setdefault(entry.name, entry)
    return list(first.values())
