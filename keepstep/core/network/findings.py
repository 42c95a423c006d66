"""The parts of a network, and what the fleet monitor can find wrong with them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

# "loss" and "corruption" occur without a queue. "congestion" is queueing, with or without drops. "delay" is a
# rise of the minimum delay.
Symptom = Literal["loss", "corruption", "congestion", "delay"]


@dataclass(frozen=True, slots=True, order=True)
class Device:
    """A host or a switch. A `group` stands for several switches that the known paths do not tell apart."""

    name: str
    kind: Literal["host", "switch", "group"]


@dataclass(frozen=True, slots=True, order=True)
class FabricLink:
    """One direction of a cable. `port` tells parallel links apart, usually by the receiving address."""

    source: Device
    target: Device
    port: str = ""


Component = FabricLink | Device
Path = tuple[FabricLink, ...]


def ends_of(component: Component) -> tuple[Device, ...]:
    """Return both ends of a link, or the device itself."""
    return (component.source, component.target) if isinstance(component, FabricLink) else (component,)


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkFinding:
    """A suspect component and the evidence against it.

    Attributes:
        value: The estimated fraction of packets lost or damaged, or the added delay in seconds.
        score: The log-likelihood ratio against a healthy component.
        flows: Probe flows that cross the component. `bad_flows` of them show the symptom.
        probes: Probes sent on those flows. `lost` of them did not arrive intact.
        alternatives: Components that explain the measurements about equally well.
        hosts: Hosts with probe flows that cross the component.
        windows: Consecutive windows in which it was found.
        clearing: Whether the last window did not find it again, so that the evidence is older.
        network: The rail or other network, or "" if only the default network is probed.
        used: Whether the job sends its data over that network.
        switch_port: Where a link is plugged in, such as "leaf3 port 17", if the topology file says so.
    """

    component: Component
    symptom: Symptom
    value: float
    score: float
    flows: int
    bad_flows: int
    probes: int
    lost: int
    alternatives: tuple[Component, ...] = ()
    hosts: tuple[str, ...] = ()
    windows: int = 1
    clearing: bool = False
    network: str = ""
    used: bool = True
    switch_port: str = ""

    def qualify(self, text: str) -> str:
        """Prefix a description with the network, as in "ib3: node1 -> leaf0"."""
        return f"{self.network}: {text}" if self.network else text
