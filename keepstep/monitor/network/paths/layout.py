"""Name the inferred switches, and turn one trace into a sequence of links."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Sequence

from keepstep.core.network.findings import Device, FabricLink, Path
from keepstep.monitor.network.paths.graph import Topology, device_for
from keepstep.monitor.network.paths.inference import Inference, Switch

# Everything between two hosts, when nothing is known about it.
NETWORK = Device("network", "group")


class NetworkLayout:
    """The current picture of the network, from traces and an optional topology file."""

    def __init__(self, topology: Topology | None) -> None:
        self._topology = topology
        self._devices: dict[str, Device] = {}  # by address
        self._nearest: dict[str, Device] = {}  # by host, its first router
        self._bridges: dict[str, Device] = {}  # by host, a declared switch between it and that router
        self._upstream: dict[str, Device] = {}  # by interface address
        self._only_port: dict[tuple[Device, Device], str] = {}
        self._name_order: dict[str, int] = {}  # addresses that switches are named after, oldest first
        self._counter = itertools.count()
        self._links: dict[tuple[str, str, str, str, str], FabricLink] = {}

    def update(self, inference: Inference) -> bool:
        """Adopt a new inference. Return whether any path may have changed."""
        old = self._devices, self._nearest, self._bridges, self._upstream
        self._devices, self._nearest, self._bridges = {}, {}, {}
        leaves = [self._declared_leaves(switch) for switch in inference.switches]
        claims = Counter(leaf for found in leaves for leaf in set(found.values()))
        for switch, found in zip(inference.switches, leaves, strict=True):
            distinct = set(found.values())
            device = self._declared_owner(switch)
            # A file may be coarser than the network, and show several routers as one leaf.
            if device is None and len(distinct) == 1 and claims[min(distinct)] == 1:
                device = min(distinct)
            device = device or self._name(switch)
            self._devices.update(dict.fromkeys(switch.addresses, device))
            self._nearest.update(dict.fromkeys(switch.hosts, device))
            self._bridges.update(
                {h: leaf for h, leaf in found.items() if leaf != device and claims[leaf] == 1}
            )
        self._name_order = {a: order for a, order in self._name_order.items() if a in self._devices}
        self._upstream = {a: self._devices[b] for a, b in inference.upstream.items() if a in self._devices}
        self._only_port = {}
        for address, sender in self._upstream.items():
            ends = sender, self._devices[address]
            self._only_port[ends] = "" if ends in self._only_port else address
        if old == (self._devices, self._nearest, self._bridges, self._upstream):
            return False
        self._links = {}
        return True

    def declared_path(self, source: str, target: str) -> Path | None:
        """Return the path according to the topology file."""
        route = self._topology.route(source, target) if self._topology else None
        return self._join(source, [(device, "") for device in route], target) if route else None

    def traced_path(self, source: str, target: str, hops: tuple[str, ...]) -> Path | None:
        """Return the path of a trace, or None if it contradicts the cabling that other traces show."""
        if not any(hops) and (declared := self.declared_path(source, target)):
            return declared
        ends = self._nearest.get(source), self._nearest.get(target)
        if not hops:
            routers = {device for device in ends if device}
            return self._join(source, [(routers.pop() if len(routers) == 1 else NETWORK, "")], target)
        devices = [self._devices.get(address) for address in hops]
        devices[-1] = ends[1] or devices[-1]
        devices[0] = ends[0] or devices[0]
        ports = [""] * len(hops)
        for index in range(1, len(hops)):
            if sender := self._upstream.get(hops[index]):
                if devices[index - 1] is None:
                    devices[index - 1] = sender
                elif devices[index - 1] is not sender:
                    return None
                ports[index] = hops[index]
        stops = self._fill_gaps(source, devices, ports, target)
        if bridge := self._bridges.get(source):
            stops.insert(0, (bridge, ""))
        if bridge := self._bridges.get(target):
            stops.append((bridge, ""))
        return self._join(source, stops, target)

    def _fill_gaps(
        self, source: str, devices: Sequence[Device | None], ports: Sequence[str], target: str
    ) -> list[tuple[Device, str]]:
        """Return each device with its inbound port. Consecutive unknown routers become one group."""
        stops: list[tuple[Device, str]] = []
        for index, (device, port) in enumerate(zip(devices, ports, strict=True)):
            previous = devices[index - 1] if index else None
            if device:
                stops.append(
                    (device, port or (self._only_port.get((previous, device), "") if previous else ""))
                )
            elif previous or not index:
                following = next(filter(None, devices[index:]), None)
                if previous and following:
                    name = f"between {previous.name} and {following.name}"
                elif previous or following:
                    name = f"next to {target if previous else source}"
                else:
                    name = NETWORK.name
                stops.append((Device(name, "group"), ""))
        return stops

    def _join(self, source: str, stops: Sequence[tuple[Device, str]], target: str) -> Path:
        links = []
        previous = Device(source, "host")
        for device, port in (*stops, (Device(target, "host"), "")):
            key = previous.name, previous.kind, device.name, device.kind, port
            if key not in self._links:
                self._links[key] = FabricLink(previous, device, port)
            links.append(self._links[key])
            previous = device
        return tuple(links)

    def _declared_leaves(self, switch: Switch) -> dict[str, Device]:
        if self._topology is None:
            return {}
        return {host: device_for(found) for host in switch.hosts if (found := self._topology.leaves(host))}

    def _declared_owner(self, switch: Switch) -> Device | None:
        owners = self._topology.addresses if self._topology else {}
        found = {owners[address] for address in switch.addresses if address in owners}
        return device_for(found) if found else None

    def _name(self, switch: Switch) -> Device:
        """Name a switch after one of its addresses, and keep that name as more addresses turn up."""
        used = [address for address in switch.addresses if address in self._name_order]
        if used:
            address = min(used, key=self._name_order.__getitem__)
        else:
            address = (switch.gateways or switch.addresses)[0]
            self._name_order[address] = next(self._counter)
        return Device(f"switch-{address}", "group" if switch.several else "switch")
