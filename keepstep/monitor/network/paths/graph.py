"""The switches, cables and hosts that a topology file declares, and the shortest routes between them."""

from __future__ import annotations

from collections.abc import Mapping, Set

from keepstep.core.network.findings import Device
from keepstep.inputs.hostlist import abbreviate


class Topology:
    """A declared network.

    Attributes:
        name: The file's name, for messages.
        neighbours: By switch, the switches that it has cables to.
        hosts: By case-folded host name, the switches that the host is attached to.
        addresses: By IP address, the switch that owns it.
        exact: Whether the file lists every switch. Slurm's files often show a whole tier as one.
    """

    def __init__(
        self,
        name: str,
        neighbours: Mapping[str, Set[str]],
        hosts: Mapping[str, Set[str]],
        addresses: Mapping[str, str],
        *,
        exact: bool,
    ) -> None:
        self.name = name
        self.neighbours = neighbours
        self.hosts = {host: frozenset(leaves) for host, leaves in hosts.items()}
        self.addresses = addresses
        self.exact = exact
        self._by_short_name: dict[str, list[str]] = {}
        for host in hosts:
            self._by_short_name.setdefault(_short(host), []).append(host)
        self._distances: dict[frozenset[str], dict[str, int]] = {}
        self._routes: dict[tuple[frozenset[str], frozenset[str]], tuple[Device, ...] | None] = {}

    def leaves(self, host: str) -> frozenset[str]:
        """Return a host's switches, or none if it is not listed.

        A short name matches a fully qualified one, in either direction, unless it fits several.
        """
        host = host.casefold().removesuffix(".")
        short = _short(host)
        if found := self.hosts.get(host) or self.hosts.get(short):
            return found
        candidates = self._by_short_name.get(host, ())
        return self.hosts[candidates[0]] if len(candidates) == 1 else frozenset()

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
