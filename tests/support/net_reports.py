"""Simulated probers on a leaf-spine fabric: they answer plans with the reports that real ones would send."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from keepstep.monitor.network.collector import Collector
from keepstep.monitor.network.messages import (
    FLOWS_PER_PAIR,
    REPORT_LAG,
    Inbound,
    Outbound,
    ProbedNetwork,
    ProbePlan,
    ProberEndpoint,
    Report,
)

EPOCH_NS = 1_800_000_000 * 10**9
WINDOW_NS = 2 * 10**9
DELAY_NS = 10_000
EXCESS_NS = (0, 2_000, 9_000)
PROBES_PER_FLOW = 10


@dataclass
class SimulatedFleet:
    """Hosts h0, h1, ... whose clocks are off by up to 5 ms and 30 ppm.

    Attributes:
        lost: By sender, the probes of each flow that its uplink loses in a window.
        queue_ns: By sender, a standing queue on its uplink.
    """

    size: int
    hosts_per_leaf: int = 2
    spines: int = 2
    lost: dict[str, int] = field(default_factory=dict)
    queue_ns: dict[str, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._random = random.Random(0)
        self.hosts = [f"h{number}" for number in range(self.size)]
        self.endpoints = {host: self._endpoint(host) for host in self.hosts}
        self.drift_ppb = {host: self._random.uniform(-30e3, 30e3) for host in self.hosts}
        self._offsets_ns = {host: self._random.randint(-(5 * 10**6), 5 * 10**6) for host in self.hosts}
        self._plans: dict[tuple[str, int, int], ProbePlan] = {}

    def restart(self, host: str) -> None:
        self.endpoints[host] = self._endpoint(host)
        self._plans = {key: plan for key, plan in self._plans.items() if key[0] != host}

    def error_ns(self, host: str, true_ns: int) -> int:
        return self._offsets_ns[host] + round((true_ns - EPOCH_NS) * self.drift_ppb[host] / 1e9)

    def run(self, collector: Collector, windows: int = 1) -> None:
        for _ in range(windows):
            plans = collector.plans(self.hosts)
            collector.ingest(self.exchange(plans), now=float(plans[self.hosts[0]][0].window))

    def exchange(self, plans: Mapping[str, Sequence[ProbePlan]]) -> dict[str, list[Report]]:
        return {host: [self.answer(host, plan)] for host, (plan,) in plans.items()}

    def answer(self, host: str, plan: ProbePlan) -> Report:
        self._plans[host, plan.collector, plan.window] = plan
        due = self._plans.pop((host, plan.collector, plan.window - REPORT_LAG), None)
        if due is None:
            return Report(endpoint=self.endpoints[host], collector=plan.collector)
        return Report(
            endpoint=self.endpoints[host],
            collector=plan.collector,
            window=due.window,
            outbound=tuple(self._outbound(host, peer) for peer in due.peers),
            inbound=tuple(self._inbound(host, peer, due.window) for peer in due.peers),
        )

    def _endpoint(self, host: str) -> ProberEndpoint:
        number = int(host[1:])
        address = f"10.0.{number // 250}.{number % 250 + 1}"
        return ProberEndpoint(
            host, self._random.getrandbits(63), address, tuple(range(5000, 5000 + FLOWS_PER_PAIR))
        )

    def _outbound(self, host: str, peer: ProberEndpoint) -> Outbound:
        first, last = (int(name[1:]) // self.hosts_per_leaf for name in (host, peer.host))
        hops, ecmp = [], random.Random(f"{host} {peer.host}")
        for _ in range(FLOWS_PER_PAIR):
            spine = ecmp.randrange(self.spines)
            beyond = () if first == last else (f"10.2.{first}.{spine + 1}", f"10.3.{last}.{spine + 1}")
            hops.append((f"10.1.{first}.1", *beyond))
        sent = (PROBES_PER_FLOW,) * FLOWS_PER_PAIR
        return Outbound(peer=peer.host, incarnation=peer.incarnation, sent=sent, hops=tuple(hops))

    def _inbound(self, host: str, peer: ProberEndpoint, window: int) -> Inbound:
        lost = self.lost.get(peer.host, 0)
        received = PROBES_PER_FLOW - lost
        delay_ns = DELAY_NS + self.queue_ns.get(peer.host, 0)
        points = []
        for step in range(5):  # convex, as a lower hull is
            true_ns = EPOCH_NS + window * WINDOW_NS + step * WINDOW_NS // 4
            skew_ns = self.error_ns(host, true_ns) - self.error_ns(peer.host, true_ns)
            points.append(
                (true_ns + self.error_ns(peer.host, true_ns), delay_ns + skew_ns + 5 * (step - 2) ** 2)
            )

        def each(value):
            return (value,) * FLOWS_PER_PAIR

        def about(value_ns):
            return tuple(value_ns + self._random.randrange(200) if received else None for _ in each(0))

        return Inbound(
            peer=peer.host,
            incarnation=peer.incarnation,
            received=each(received),
            corrupt=each(0),
            idle_trials=each(received),
            idle_lost=each(min(lost, received)),
            envelope=tuple(points) if received else (),
            line=points[2] if received else None,
            excess_ns=EXCESS_NS if received else None,
            flow_min_ns=about(0),
            flow_p50_ns=about(2_000),
            flow_p90_ns=about(5_000),
        )


class SimulatedRails:
    """The same hosts on `eth0`, which the job does not use, and on the rails `ib0` and `ib1`."""

    def __init__(self, size: int) -> None:
        self.fleets = {interface: SimulatedFleet(size) for interface in ("eth0", "ib0", "ib1")}
        self.hosts = list(self.fleets["eth0"].hosts)

    def run(self, collector: Collector, windows: int = 1) -> None:
        for _ in range(windows):
            plans = collector.plans(self.hosts)
            collector.ingest({host: self._answer(host, plans[host]) for host in plans}, now=1.0)

    def _answer(self, host: str, plans: Sequence[ProbePlan]) -> list[Report]:
        by_interface, reports = {plan.network or "eth0": plan for plan in plans}, []
        for interface, fleet in self.fleets.items():
            if host in fleet.hosts:
                plan, is_rail = by_interface.get(interface), interface != "eth0"
                report = (
                    fleet.answer(host, plan) if plan else Report(endpoint=fleet.endpoints[host], collector=0)
                )
                network = ProbedNetwork(interface if is_rail else "", interface, interface, is_rail)
                reports.append(replace(report, network=network))
        return reports
