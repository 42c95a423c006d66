"""Choose the networks that the fleet monitor probes on this host, and tell which of them a job uses."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from pathlib import Path

from keepstep.config.addresses import is_loopback, own_address
from keepstep.config.interfaces import (
    GLOO_VARIABLE,
    configured_interfaces,
    is_subnet,
    local_interfaces,
    select_interfaces,
)
from keepstep.errors import UsageError
from keepstep.inputs.nccl import nccl_settings
from keepstep.monitor.network.messages import MAX_NETWORKS, ProbedNetwork
from keepstep.monitor.sources.rdma_ports import nccl_selects, port_of_interface

DEVICES = Path("/dev")
INTERFACES = Path("/sys/class/net")


def select_networks(selection: str) -> dict[str, str]:
    """Resolve --net-address to the networks' names by address. Raises UsageError.

    A single network has no name, so each host may select it in its own way.
    """
    interfaces = {entry.address: entry.name for entry in local_interfaces()}
    names = {}
    for selector in selection.split(","):
        address = own_address(selector, "--net-address")
        if len(matches := select_interfaces(selector)) > 1:
            names.update({entry.address: entry.name for entry in matches})
        else:
            names[address] = selector if is_subnet(selector) else interfaces.get(address, "")
    if len(names) > MAX_NETWORKS:
        raise UsageError(
            f"--net-address {selection} selects {len(names)} networks: select at most {MAX_NETWORKS}"
        )
    if len(set(names.values())) < len(names):
        raise UsageError(
            f"--net-address {selection} has two addresses of one interface: keep one, or give subnets"
        )
    return names if len(names) > 1 else dict.fromkeys(names, "")


def find_networks(
    selection: str | None,
    control_address: str,
    data_address: str | None,
    traffic_class: int | None,
    environ: Mapping[str, str] = os.environ,
    unused_ports: Collection[str] = (),
) -> dict[str, ProbedNetwork]:
    """Return the networks to probe, by this host's address on each.

    Args:
        selection: The value of --net-address. None selects the collector's network and those for training.
        control_address: The address that leads to the collector.
        data_address: The address for gloo and mirrors. None without a job, when every network counts as used.
        traffic_class: For the networks that are used. None takes NCCL_IB_TC on RDMA ports.
        unused_ports: The RDMA ports that NCCL may not choose although its settings allow them.

    Raises:
        UsageError: If the selection is invalid, or there are too many networks.
    """
    interfaces = {entry.address: entry.name for entry in local_interfaces()}
    nccl = nccl_settings(environ)
    used = [data_address or control_address]
    probed = list(used)
    if not is_loopback(used[0]):  # otherwise nothing leaves this machine, and nor may probes
        ports = {address: port_of_interface(interface) for address, interface in interfaces.items()}
        rails = _rdma_addresses(interfaces, nccl)
        if data_address is not None and not _can_use_rdma():
            rails = []
        used += _socket_addresses(environ, has_rdma=bool(rails))
        probed = [address for address in (control_address, *used, *rails) if not is_loopback(address)]
        used += [address for address in rails if ports[address].partition(" ")[0] not in unused_ports]
    if selection is None:
        by_interface: dict[str, str] = {}
        for address in probed:
            by_interface.setdefault(interfaces.get(address, ""), address)
        names = {address: name if index else "" for index, (name, address) in enumerate(by_interface.items())}
        if len(names) > MAX_NETWORKS:
            raise UsageError(
                f"this host has {len(names)} networks: select at most {MAX_NETWORKS} with --net-address"
            )
    else:
        names = select_networks(selection)
        if control_address in names and "" not in names.values():
            names[control_address] = ""
        # Nothing else says where the job trains, as with RDMA over a bond or a VLAN.
        if data_address is None or set(used) == {control_address}:
            used += names
    used_interfaces = {interfaces.get(address, "") for address in used}
    networks = {}
    for address, name in names.items():
        interface = interfaces.get(address, "")
        port, is_used = port_of_interface(interface), interface in used_interfaces
        chosen_class = traffic_class
        if chosen_class is None:
            chosen_class = _nccl_traffic_class(nccl) if port != interface and nccl_selects(port, nccl) else 0
        networks[address] = ProbedNetwork(name, interface, port, is_used, chosen_class if is_used else 0)
    return networks


def mirror_rails(
    selection: str | None, data_address: str, environ: Mapping[str, str] = os.environ
) -> tuple[str, ...]:
    """Return this host's addresses on the fastest of the networks that the job trains on.

    Slower ones are left out, because a step waits for its slowest entry. The result is empty if the speed of the
    advertised network is unknown, since all others could be slower.

    Args:
        selection: The value of --advertise. Mirrors stay on the interfaces that it selects.
        data_address: The advertised address.
    """
    if is_loopback(data_address):
        return ()
    interfaces = {entry.address: entry.name for entry in local_interfaces() if entry.is_up}
    if data_address not in interfaces or not _link_speed(interfaces[data_address]):
        return ()
    if selection is None:
        others = _rdma_addresses(interfaces, nccl_settings(environ)) if _can_use_rdma() else []
        others += _socket_addresses(environ, has_rdma=bool(others))
    else:
        others = [entry.address for entry in select_interfaces(selection)]
    by_interface: dict[str, str] = {}
    for address in (data_address, *others):
        if address in interfaces and not is_loopback(address):
            by_interface.setdefault(interfaces[address], address)
    speeds = {name: _link_speed(name) for name in by_interface}
    return tuple(address for name, address in by_interface.items() if speeds[name] == max(speeds.values()))


def _link_speed(interface: str) -> int:
    """Return the speed in Mbit/s, or 0 if it is unknown or made up, as by a bridge such as docker0."""
    folder = INTERFACES / interface
    try:
        return 0 if (folder / "bridge").exists() else max(0, int((folder / "speed").read_text()))
    except (OSError, ValueError):
        return 0


def _rdma_addresses(interfaces: Mapping[str, str], nccl: Mapping[str, str]) -> list[str]:
    """Return the addresses on the RDMA ports that NCCL may use. `interfaces` has the names by address."""
    return [
        address
        for address, interface in interfaces.items()
        if (port := port_of_interface(interface)) != interface and nccl_selects(port, nccl)
    ]


def _socket_addresses(environ: Mapping[str, str], *, has_rdma: bool) -> list[str]:
    """Return the addresses of gloo's and NCCL's sockets. With RDMA, NCCL's only set up connections."""
    return [
        entry.address
        for setting, selected in configured_interfaces(environ).items()
        if setting.startswith(GLOO_VARIABLE) or not has_rdma
        for entry in selected
    ]


def _can_use_rdma() -> bool:
    """Return whether this machine or container has both GPUs (NVIDIA or AMD) and RDMA devices."""
    return (DEVICES / "infiniband").exists() and any(
        (DEVICES / name).exists() for name in ("nvidiactl", "kfd")
    )


def _nccl_traffic_class(settings: Mapping[str, str]) -> int:
    try:
        return max(0, int(settings.get("NCCL_IB_TC", "0"), 0)) % 256
    except ValueError:  # NCCL then uses its default too
        return 0
