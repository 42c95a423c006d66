"""The switches, cables and hosts that a topology file declares, and the shortest routes between them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass

from keepstep.core.network.findings import Device
from keepstep.monitor.network.paths.hostlist import abbreviate


@dataclass(frozen=True, slots=True)
class HostCable:
    """The cable from an adapter's port, such as "mlx5_3/1", to `port` of `switch`.

    `host` and `device` come from the adapter's description, which is often unset or out of date.
    """

    host: str
    device: str
    guid: str
    switch: str
    port: str


class Topology:
    """A declared network.

    Attributes:
        name: The file's name, for messages.
        neighbours: By switch, the switches that it has cables to.
        hosts: By case-folded host name, the switches that the host is attached to.
        addresses: By IP address, the switch that owns it.
        exact: Whether the file lists every switch. Slurm's files often show a whole tier as one.
        cables: The hosts' cables, if the file lists ports.
        ports: By switch and neighbour, the switch's ports that lead there.
        rails: By leaf, the interfaces or adapters that its hosts use for it, if the file says so.
    """

    def __init__(
        self,
        name: str,
        neighbours: Mapping[str, Set[str]],
        hosts: Mapping[str, Set[str]],
        addresses: Mapping[str, str],
        *,
        exact: bool,
        cables: Sequence[HostCable] = (),
        ports: Mapping[tuple[str, str], Sequence[str]] | None = None,
        rails: Mapping[str, Set[str]] | None = None,
    ) -> None:
        self.name = name
        self.neighbours = neighbours
        self.hosts = {host: frozenset(leaves) for host, leaves in hosts.items()}
        self.addresses = addresses
        self.exact = exact
        self.cables = cables
        self.ports = ports or {}
        self.rails = rails or {}
        self._cables_by_key: dict[str | tuple[str, str], list[HostCable]] = {}
        for cable in cables:
            self._cables_by_key.setdefault((cable.host, cable.device), []).append(cable)
            if cable.guid:
                self._cables_by_key.setdefault(cable.guid, []).append(cable)
        self._by_short_name: dict[str, list[str]] = {}
        for host in hosts:
            self._by_short_name.setdefault(_short(host), []).append(host)
        self._distances: dict[frozenset[str], dict[str, int]] = {}
        self._routes: dict[tuple[frozenset[str], frozenset[str]], tuple[Device, ...] | None] = {}

    def leaves(self, host: str) -> frozenset[str]:
        """Return a host's switches, or none if it is not listed.

        A short name matches a fully qualified one, in either direction, unless it fits several.
        """
        return self.hosts.get(self._listed_name(host), frozenset())

    def switch_port(self, host: str, port_id: str) -> tuple[str, str] | None:
        """Return the switch and port to which a host's port is cabled, or None if that is not certain.

        `port_id` is as in `sources.rdma_ports`. Its GUID takes precedence over the names. The port is
        empty if the file has only rails.
        """
        device, _, guid = port_id.partition(" ")
        if len(leaves := self._rail_leaves(host, port_id)) == 1:
            return min(leaves), ""
        by_name = self._listed_name(host), device if "/" in device else f"{device}/1"
        found = self._cables_by_key.get(guid) or self._cables_by_key.get(by_name, [])
        return (found[0].switch, found[0].port) if len(found) == 1 else None

    def for_rail(self, port_ids: Mapping[str, str], rail: str = "") -> Topology | None:
        """Return the network between one port of each host, or None if the file has none of these ports.

        `rail` is the name of the ports' interface. A file without ports or rails is returned as it is.
        """
        if not self.cables and not self.rails:
            return self
        hosts, ports = {}, dict(self.ports)
        for host, port_id in port_ids.items():
            leaves = self._rail_leaves(host, port_id, rail)
            if self.cables and (found := self.switch_port(host, port_id)):
                leaves = {found[0]}
                ports[found[0], host] = [found[1]]
            if leaves:
                hosts[host.casefold().removesuffix(".")] = leaves
        if not hosts:
            return None
        return Topology(self.name, self.neighbours, hosts, self.addresses, exact=True, ports=ports)

    def port_label(self, source: str, target: str) -> str:
        """Describe the switch ports at a link's ends, as in "leaf3 port 17", or return "" if they are unknown."""
        return " to ".join(
            f"{switch} port {' or '.join(ports)}"
            for switch, other in ((source, target), (target, source))
            if (ports := self.ports.get((switch, other)))
        )

    def _rail_leaves(self, host: str, port_id: str, interface: str = "") -> set[str]:
        device = port_id.partition(" ")[0]
        names = {interface, device, device.partition("/")[0]}
        return {leaf for leaf in self.leaves(host) if not names.isdisjoint(self.rails.get(leaf, ()))}

    def _listed_name(self, host: str) -> str:
        host = host.casefold().removesuffix(".")
        for name in (host, _short(host)):
            if name in self.hosts:
                return name
        candidates = self._by_short_name.get(host, ())
        return candidates[0] if len(candidates) == 1 else host

    def route(self, source: str, target: str) -> tuple[Device, ...] | None:
        """Return the devices between two hosts, with a group wherever shortest routes differ."""
        ends = self.leaves(source), self.leaves(target)
        if ends not in self._routes:
            self._routes[ends] = self._shortest(*ends)
        return self._routes[ends]

    def _shortest(self, first: frozenset[str], last: frozenset[str]) -> tuple[Device, ...] | None:
        distance = self._distances_to(last)
        reachable = [distance[switch] for switch in first if switch in distance]
        if not reachable:
            return None
        route = []
        candidates: Set[str] = first
        for remaining in range(min(reachable), -1, -1):
            stage = {switch for switch in candidates if distance.get(switch) == remaining}
            route.append(device_for(stage))
            candidates = {other for switch in stage for other in self.neighbours[switch]}
        return tuple(route)

    def _distances_to(self, switches: frozenset[str]) -> dict[str, int]:
        if switches not in self._distances:
            distance = dict.fromkeys(switches, 0)
            queue = list(switches)
            for switch in queue:
                for other in self.neighbours[switch]:
                    if other not in distance:
                        distance[other] = distance[switch] + 1
                        queue.append(other)
            self._distances[switches] = distance
        return self._distances[switches]


def device_for(switches: Set[str]) -> Device:
    """Return the one switch, or a group that stands for all of them."""
    return Device(abbreviate(switches), "switch" if len(switches) == 1 else "group")


def _short(host: str) -> str:
    """Return a host name without its domain. An IPv4 address has none."""
    return host if host.replace(".", "").isdigit() else host.partition(".")[0]
