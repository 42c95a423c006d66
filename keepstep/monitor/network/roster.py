"""The enrolled hosts: who answers, who probes whom, and each host's running totals."""

from __future__ import annotations

import hashlib
import ipaddress
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from keepstep.core.network.summary import HostSummary
from keepstep.monitor.network.matrix import MatrixCell
from keepstep.monitor.network.messages import ProberEndpoint, Report

# A host stays in the mesh until it has missed this many windows, so that one late answer changes nothing.
MAX_MISSED_WINDOWS = 3

Status = Literal["ok", "starting", "silent", "invalid", "overflowed"]
RINGS = 4
MESH_DEGREE = 2 * RINGS


def choose_peers(hosts: Iterable[str]) -> Mapping[str, tuple[str, ...]]:
    """Return up to `MESH_DEGREE` peers for each host. The relation is symmetric and connects all hosts.

    A small fleet is fully meshed. A larger one is arranged in several rings, each ordered by another hash of
    the names, and a host probes its neighbours. The union is a random graph, so its diameter is logarithmic,
    and a host that joins or leaves only affects its own peers.
    """
    names = sorted(set(hosts))
    if len(names) <= MESH_DEGREE + 1:
        return {host: tuple(peer for peer in names if peer != host) for host in names}
    peers: dict[str, set[str]] = {host: set() for host in names}
    for ring in range(RINGS):
        order = [host for _, host in sorted((_position(host, ring), host) for host in names)]
        for host, following in zip(order, order[1:] + order[:1], strict=True):
            peers[host].add(following)
            peers[following].add(host)
    return {host: tuple(sorted(peers[host])) for host in names}


def _position(host: str, ring: int) -> bytes:
    return hashlib.blake2b(host.encode(errors="surrogatepass"), digest_size=8, salt=bytes([ring])).digest()


@dataclass(slots=True)
class Host:
    """An enrolled host. `report` is its last valid one, and `missed` counts the windows since."""

    status: Status = "starting"
    detail: str = ""
    report: Report | None = None
    missed: int = 0
    sent: int = 0
    lost: int = 0
    corrupt: int = 0

    def answered(self, report: Report) -> None:
        self.report, self.missed, self.detail = report, 0, ""
        self.status = "starting" if report.window is None else "overflowed" if report.overflowed else "ok"

    def failed(self, status: Status, detail: str) -> None:
        self.missed += 1
        if status == "silent" and self.report is None and not detail and self.missed <= MAX_MISSED_WINDOWS:
            status = "starting"
        self.status, self.detail = status, detail or self.detail

    def summary(self, inbound: Sequence[MatrixCell]) -> HostSummary:
        return HostSummary(
            reporting=self.report is not None and not self.missed,
            p50_s=_worst_s(cell.p50_ns for cell in inbound),
            p99_s=_worst_s(cell.p99_ns for cell in inbound),
            queueing_s=_worst_s(cell.queueing_ns for cell in inbound),
            sent=self.sent,
            lost=self.lost,
            corrupt=self.corrupt,
            rejected={} if self.report is None else self.report.rejected,
            cpu_s=0.0 if self.report is None else self.report.cpu_s,
        )


class Roster:
    """The hosts by name, and the mesh between those whose probers answer."""

    def __init__(self) -> None:
        self.hosts: dict[str, Host] = {}
        self.peers: dict[str, tuple[ProberEndpoint, ...]] = {}
        self._endpoints: dict[str, ProberEndpoint] = {}
        self._networks: Mapping[str, Sequence[str]] = {}

    def enrol(self, names: Iterable[str]) -> None:
        """Make `names` the enrolled hosts, and update the mesh."""
        self.hosts = {name: self.hosts.get(name) or Host() for name in sorted(names)}
        endpoints = {
            name: host.report.endpoint
            for name, host in self.hosts.items()
            if host.report is not None and host.missed < MAX_MISSED_WINDOWS
        }
        if endpoints == self._endpoints:
            return
        networks = defaultdict(list)
        for name, endpoint in endpoints.items():
            networks[_network(endpoint.address)].append(name)
        self._endpoints, self._networks = endpoints, networks
        self.peers = {
            name: tuple(endpoints[peer] for peer in peers)
            for members in networks.values()
            for name, peers in choose_peers(members).items()
        }

    def warnings(self) -> list[str]:
        """Return what the user must fix for all hosts to be measured."""
        if len(self._networks) < 2:
            return []
        examples = ", ".join(f"{names[0]} on {network}" for network, names in sorted(self._networks.items()))
        return [
            f"hosts with different kinds of address cannot probe each other ({examples}): set --net-address"
        ]


def _network(address: str) -> str:
    """Classify an address. Probes between two classes could only be lost."""
    parsed = ipaddress.ip_address(address)
    return f"IPv{parsed.version} loopback" if parsed.is_loopback else f"IPv{parsed.version}"


def _worst_s(values_ns: Iterable[int | None]) -> float | None:
    return max((value_ns / 1e9 for value_ns in values_ns if value_ns is not None), default=None)
