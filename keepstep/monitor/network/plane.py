"""The analysis of one network, such as a rail: its mesh, clocks, paths, matrix and findings. No I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields, replace
from itertools import repeat

from keepstep.core.network.findings import Device, FabricLink, NetworkFinding, ends_of
from keepstep.core.network.summary import Summary
from keepstep.inputs.messages import quoted
from keepstep.monitor.network.clocks.tracker import ClockTracker
from keepstep.monitor.network.diagnosis.flows import FlowWindow
from keepstep.monitor.network.diagnosis.localiser import Localiser
from keepstep.monitor.network.documents import Document, device_json, finding_json, link_json
from keepstep.monitor.network.matrix import Direction, Matrix, MatrixCell, join_reports
from keepstep.monitor.network.messages import FLOWS_PER_PAIR, ProbedNetwork, ProbePlan, Report
from keepstep.monitor.network.paths.resolver import PathResolver
from keepstep.monitor.network.paths.topology import Topology
from keepstep.monitor.network.roster import Roster

_MAX_DRIFT_PPB = 1e9
_CELL_KEYS = tuple(field.name for field in fields(MatrixCell))


class NetworkPlane:
    """The collector's state for one network. Call `enrol` before `plans` and before `ingest`.

    Attributes:
        label: The network's name in results.
        members: By host, how it is attached. It lacks the hosts that have never reported.
    """

    def __init__(self, name: str, topology: Topology | None, reference: str | None) -> None:
        self._name = self.label = name
        self.members: Mapping[str, ProbedNetwork] = {}
        self._topology = self._rail_topology = topology
        self._roster = Roster()
        self._tracker = ClockTracker(reference)
        self._resolver = PathResolver(topology)
        self._localiser = Localiser()
        self._matrix = Matrix()
        self._measured_at: float | None = None
        self._cells: list[MatrixCell] = []  # of the last window that had any
        self._inbound: Mapping[str, Sequence[MatrixCell]] = {}  # of the last window, by target
        self._links: set[FabricLink] = set()
        self._findings: Sequence[NetworkFinding] = ()

    @property
    def used(self) -> bool:
        """Whether the job sends its data over this network on any host."""
        return any(member.used for member in self.members.values())

    @property
    def interface(self) -> str:
        """The name that most hosts have for their interface on this network."""
        counts = Counter(member.interface for member in self.members.values())
        return max(counts, key=counts.__getitem__, default="")

    @property
    def clock_count(self) -> int:
        """The number of hosts with a clock estimate."""
        return len(self._tracker.estimates())

    def enrol(self, hosts: Mapping[str, ProbedNetwork | None]) -> None:
        """Set the hosts on this network. None stands for one that has never reported."""
        self._roster.enrol(hosts)
        members = {host: member for host, member in hosts.items() if member is not None}
        changed, self.members = members != self.members, members
        if changed and self._topology is not None:
            rail = self._topology.for_rail(
                {host: member.port for host, member in members.items()}, self.interface
            )
            if rail is self._topology and not self.used:
                rail = None  # a file without rails describes the job's network
            if rail is not self._rail_topology:
                self._rail_topology, self._resolver = rail, PathResolver(rail)

    def plans(self, window: ProbePlan) -> dict[str, ProbePlan]:
        """Return each host's plan. `window` has the fields that all plans share."""
        drifts_ppb = {host: one.drift_ppb for host, one in self._tracker.estimates().items()}
        trace = self._resolver.needs_tracing
        plans = {}
        for host in self._roster.hosts:
            peers = self._roster.peers.get(host, ())
            names = [peer.host for peer in peers]
            relative_ppb = {
                peer: drifts_ppb[host] - drifts_ppb[peer]
                for peer in names
                if host in drifts_ppb and peer in drifts_ppb
            }
            plans[host] = replace(
                window,
                network=self._name,
                peers=peers,
                drift_ppb={peer: ppb for peer, ppb in relative_ppb.items() if abs(ppb) < _MAX_DRIFT_PPB},
                trace=trace,
                retrace=tuple(peer for peer in self._resolver.retrace(host) if peer in names),
            )
        return plans

    def ingest(
        self,
        reports: Mapping[str, Report],
        now: float,
        invalid: Mapping[str, str],
        failures: Mapping[str, str],
    ) -> None:
        """Analyse one window's reports. The arguments are those of `Collector.ingest`."""
        reports = self._accept(reports, dict(invalid), failures)
        self._tracker.update(reports)
        self._resolver.update(reports)
        directions = list(join_reports(reports, self._tracker.estimates()))
        self._findings = list(map(self._locate, self._localiser.update(self._flows(directions, reports))))
        cells = self._matrix.update(directions)
        inbound = defaultdict(list)
        for cell in cells:
            inbound[cell.target].append(cell)
            host = self._roster.hosts[cell.target]
            host.sent += cell.sent
            host.lost += cell.lost
            host.corrupt += cell.corrupt
        self._inbound, self._links = inbound, self._resolver.links()
        if cells:
            self._cells, self._measured_at = cells, now

    def _locate(self, finding: NetworkFinding) -> NetworkFinding:
        """Add the network and the switch port. A host's link is used if the job uses it on that host."""
        ends = ends_of(finding.component)
        own = [self.members[end.name] for end in ends if end.kind == "host" and end.name in self.members]
        port = ""
        if self._rail_topology is not None and len(ends) == 2:
            port = self._rail_topology.port_label(ends[0].name, ends[1].name)
        return replace(finding, network=self.label, used=own[0].used if own else self.used, switch_port=port)

    def _accept(
        self, reports: Mapping[str, Report], invalid: dict[str, str], failures: Mapping[str, str]
    ) -> dict[str, Report]:
        """Record each host's status, and return the valid reports."""
        incarnations = Counter(report.endpoint.incarnation for report in reports.values())
        accepted = {}
        for name, host in self._roster.hosts.items():
            report = reports.get(name)
            if report is not None and report.endpoint.host != name:
                invalid[name] = f"its report names the host {quoted(report.endpoint.host)}"
            elif report is not None and incarnations[report.endpoint.incarnation] > 1:
                invalid[name] = "its prober has the same identity as another host's"
            if name in invalid:
                host.failed("invalid", invalid[name])
            elif report is None:
                host.failed("silent", failures.get(name, ""))
            else:
                host.answered(report)
                accepted[name] = report
        return accepted

    def _flows(self, directions: Iterable[Direction], reports: Mapping[str, Report]) -> Iterator[FlowWindow]:
        for direction in directions:
            sender, receiver = reports[direction.source], reports[direction.target]
            if sender.overflowed or receiver.overflowed:
                continue
            inbound, base_ns = direction.inbound, direction.base_ns
            delays_ns = [
                [None if base_ns is None or one is None else base_ns + one for one in excess_ns]
                for excess_ns in (inbound.flow_min_ns, inbound.flow_p50_ns, inbound.flow_p90_ns)
            ]
            idle_trials = tuple(map(min, inbound.idle_trials, direction.sent))
            missing = map(int.__add__, direction.lost, direction.corrupt)
            columns = zip(
                repeat(direction.source),
                repeat(direction.target),
                range(FLOWS_PER_PAIR),
                self._resolver.paths(direction.source, direction.target),
                direction.sent,
                direction.lost,
                direction.corrupt,
                idle_trials,
                map(min, inbound.idle_lost, idle_trials, missing),
                *delays_ns,
                repeat(direction.bound_ns or 0),
                repeat("user" not in (sender.timestamps, receiver.timestamps)),
                strict=False,
            )
            yield from map(FlowWindow._make, columns)

    def warnings(self) -> list[str]:
        """Return the current problems with the monitor's own setup. A lasting problem keeps its text."""
        warnings = [*self._roster.warnings(), *self._resolver.warnings()]
        cells = (cell for inbound in self._inbound.values() for cell in inbound)
        if cut := min(((cell.source, cell.target) for cell in cells if cell.loss == 1.0), default=None):
            warnings.append(
                f"no probes from {cut[0]} reach {cut[1]}: unless a link is down, allow UDP between all "
                "hosts' probe ports (--net-port) and check --net-address"
            )
        for name, host in self._roster.hosts.items():
            if host.status == "invalid":
                warnings.append(f"ignoring the reports of {name}: {host.detail}")
                break
        hosts = self._roster.hosts.items()
        if untimed := [name for name, host in hosts if host.report and host.report.timestamps == "user"]:
            warnings.append(
                f"delay and congestion cannot be judged for {some_hosts(untimed)}, whose probes get no kernel "
                "or hardware timestamps: check the link and `ethtool -T`; loss is still measured"
            )
        return warnings

    def summary(self) -> Summary:
        hosts = self._roster.hosts
        switches: dict[str, set[Device]] = defaultdict(set)
        for link in self._links:
            if link.source.kind == "host" and link.target.kind != "host" and link.source.name in hosts:
                switches[link.source.name].add(link.target)
        return Summary(
            measured_at=self._measured_at,
            findings=tuple(self._findings),
            reference=self._tracker.reference,
            clocks={name: one for name, one in self._tracker.estimates().items() if name in hosts},
            hosts={name: host.summary(self._inbound.get(name, ())) for name, host in hosts.items()},
            switches={name: tuple(sorted(devices)) for name, devices in switches.items()},
        )

    def clocks(self, hosts: Iterable[str]) -> Document:
        """Return the "clocks" document according to this network."""
        estimates = self._tracker.estimates()
        rows = []
        for name in hosts:
            host = self._roster.hosts.get(name)
            estimate, report = estimates.get(name), host.report if host else None
            rows.append(
                {
                    "host": name,
                    "at_ns": estimate and estimate.at_ns,
                    "offset_ns": estimate and estimate.offset_ns,
                    "drift_ppb": estimate and round(estimate.drift_ppb, 1),
                    "bound_ns": estimate and estimate.bound_ns,
                    "timestamps": report and report.timestamps,
                    "clock_steps": report.clock_steps if report else 0,
                }
            )
        return {"reference": self._tracker.reference, "hosts": rows}

    def matrix(self) -> Document:
        """Return this network's part of the "matrix" document."""
        ends = {end for cell in self._cells for end in (cell.source, cell.target)}
        return {
            "hosts": sorted(ends.union(self._roster.hosts)),
            "pairs": [
                {key: getattr(cell, key) for key in _CELL_KEYS} | {"network": self.label}
                for cell in self._cells
            ],
        }

    def diagnosis(self) -> Document:
        """Return this network's part of the "diagnosis" document, without warnings."""
        # A finding outlasts the paths through its component, and must remain on the map.
        links, devices = set(self._links), {Device(name, "host") for name in self._roster.hosts}
        unconfirmed = list(map(self._locate, self._localiser.unconfirmed))
        for finding in (*self._findings, *unconfirmed):
            for suspect in (finding.component, *finding.alternatives):
                if isinstance(suspect, FabricLink):
                    links.add(suspect)
                else:
                    devices.add(suspect)
        devices.update(end for link in links for end in (link.source, link.target))
        return {
            "findings": [finding_json(finding) for finding in self._findings],
            "unconfirmed": [finding_json(finding) for finding in unconfirmed],
            "devices": [device_json(device) for device in sorted(devices)],
            "links": sorted(map(link_json, links), key=lambda link: tuple(link.values())),
            "networks": [{"name": self.label, "used": self.used, "hosts": len(self.members)}]
            if self.members
            else [],
            "hosts": [
                {
                    "host": name,
                    "status": host.status,
                    "detail": host.detail,
                    "address": host.report and host.report.endpoint.address,
                    "peers": len(self._roster.peers.get(name, ())),
                    "rejected": dict(host.report.rejected) if host.report else {},
                    "cpu_s": host.report.cpu_s if host.report else 0.0,
                }
                for name, host in self._roster.hosts.items()
            ],
        }


def some_hosts(hosts: Collection[str]) -> str:
    """Name the first host, and count the others."""
    return min(hosts) + (f" and {len(hosts) - 1} more" if len(hosts) > 1 else "")
