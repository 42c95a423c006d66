"""Choose the networks that the fleet monitor probes on this host, and tell which of them a job uses."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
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
from keepstep.system.paths import exists

# Hosts probe each other on networks of the same name. This one names the network that leads to the collector, and
# any network that has neither a known interface nor a subnet to be named after.
DEFAULT_NETWORK = ""
DEVICES = Path("/dev")
INTERFACES = Path("/sys/class/net")


@dataclass(frozen=True, slots=True, kw_only=True)
class _JobAddresses:
    """This host's addresses that matter to a job.

    Attributes:
        candidates: Those to probe unless the user selects others. The first is on the default network.
        used: Those that carry the job's data.
    """

    candidates: list[str]
    used: list[str]


def select_networks(selection: str) -> dict[str, str]:
    """Resolve --net-address to the networks' names by address. Raises UsageError.

    A single network is the default network, so each host may select it in its own way.
    """
    interfaces = _interfaces_by_address()
    names = {}
    for selector in selection.split(","):
        address = own_address(selector, "--net-address")
        matches = select_interfaces(selector)
        if len(matches) > 1:
            names.update({entry.address: entry.name for entry in matches})
        elif is_subnet(selector):
            names[address] = selector
        else:
            names[address] = interfaces.get(address, DEFAULT_NETWORK)
    if len(names) > MAX_NETWORKS:
        raise UsageError(
            f"--net-address {selection} selects {len(names)} networks: select at most {MAX_NETWORKS}"
        )
    if len(set(names.values())) < len(names):
        raise UsageError(
            f"--net-address {selection} has two addresses of one interface: keep one, or give subnets"
        )
    return names if len(names) > 1 else dict.fromkeys(names, DEFAULT_NETWORK)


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
    interfaces = _interfaces_by_address()
    nccl = nccl_settings(environ)
    job = _job_addresses(control_address, data_address, interfaces, environ, unused_ports)
    used_addresses = set(job.used)
    if selection is None:
        names = _name_by_interface(job.candidates, interfaces)
    else:
        names = select_networks(selection)
        if control_address in names and DEFAULT_NETWORK not in names.values():
            names[control_address] = DEFAULT_NETWORK
        # RDMA over a bond or a VLAN is not detected. If the job seems to use only the collector's network,
        # the selection is therefore the best evidence of where it trains.
        if data_address is None or used_addresses == {control_address}:
            used_addresses.update(names)
    used_interfaces = {interfaces.get(address) for address in used_addresses}
    networks = {}
    for address, name in names.items():
        interface = interfaces.get(address)
        is_used = interface in used_interfaces
        probe_class = _probe_traffic_class(interface, traffic_class, nccl) if is_used else 0
        network = ProbedNetwork(name=name, used=is_used, traffic_class=probe_class)
        if interface is not None:
            network = replace(network, interface=interface, port=port_of_interface(interface))
        networks[address] = network
    return networks


def _interfaces_by_address() -> dict[str, str]:
    """Return the names of this host's interfaces. An address such as 127.0.0.2 is local, but is not listed."""
    return {entry.address: entry.name for entry in local_interfaces()}


def _job_addresses(
    control_address: str,
    data_address: str | None,
    interfaces: Mapping[str, str],
    environ: Mapping[str, str],
    unused_ports: Collection[str],
) -> _JobAddresses:
    """Work out which addresses gloo and NCCL would choose. The arguments are those of `find_networks`."""
    main_address = data_address or control_address
    if is_loopback(main_address):
        # The job sends nothing to other machines, so neither may its probes.
        return _JobAddresses(candidates=[main_address], used=[main_address])
    # A job without access to the RDMA devices falls back to sockets. Without a job, all rails are of interest.
    includes_rails = data_address is None or _can_use_rdma()
    rails = _rdma_addresses(interfaces, nccl_settings(environ)) if includes_rails else []
    sockets = [main_address, *_socket_addresses(environ, has_rdma=bool(rails))]
    used_rails = [address for address in rails if _port_name(interfaces[address]) not in unused_ports]
    return _JobAddresses(
        candidates=[address for address in (control_address, *sockets, *rails) if not is_loopback(address)],
        used=[*sockets, *used_rails],
    )


def _name_by_interface(addresses: Sequence[str], interfaces: Mapping[str, str]) -> dict[str, str]:
    """Return a network's name for the first address of each interface. Raises UsageError for too many."""
    first_addresses: dict[str | None, str] = {}
    for address in addresses:
        first_addresses.setdefault(interfaces.get(address), address)
    names = {address: interface or DEFAULT_NETWORK for interface, address in first_addresses.items()}
    names[addresses[0]] = DEFAULT_NETWORK
    if len(names) > MAX_NETWORKS:
        raise UsageError(
            f"this host has {len(names)} networks: select at most {MAX_NETWORKS} with --net-address"
        )
    return names


def _probe_traffic_class(interface: str | None, configured: int | None, nccl: Mapping[str, str]) -> int:
    """Return the class of the job's data, so that switches put the probes into the same queues."""
    if configured is not None:
        return configured
    if interface is not None and _is_rdma_rail(interface, nccl):
        return _nccl_traffic_class(nccl)
    return 0


def _port_name(interface: str) -> str:
    """Return the name of an interface's RDMA port, such as "mlx5_0/1"."""
    name, _, _guid = port_of_interface(interface).partition(" ")
    return name


def _is_rdma_rail(interface: str, nccl: Mapping[str, str]) -> bool:
    """Return whether the interface belongs to an RDMA port that NCCL may use."""
    port = port_of_interface(interface)
    has_rdma_port = port != interface  # any other interface is its own port
    return has_rdma_port and nccl_selects(port, nccl)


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
        return 0 if exists(folder / "bridge") else max(0, int((folder / "speed").read_text()))
    except (OSError, ValueError):
        return 0


def _rdma_addresses(interfaces: Mapping[str, str], nccl: Mapping[str, str]) -> list[str]:
    """Return the addresses on the RDMA ports that NCCL may use. `interfaces` has the names by address."""
    return [address for address, interface in interfaces.items() if _is_rdma_rail(interface, nccl)]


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
    return exists(DEVICES / "infiniband") and any(exists(DEVICES / name) for name in ("nvidiactl", "kfd"))


def _nccl_traffic_class(settings: Mapping[str, str]) -> int:
    try:
        return max(0, int(settings.get("NCCL_IB_TC", "0"), 0)) % 256
    except ValueError:  # NCCL then uses its default too
        return 0
