"""Plans each window, and turns the hosts' reports into clock estimates, a matrix and a diagnosis.

The collector does no I/O and reads no clock. Call `plans` and then `ingest` once per window.
"""

from __future__ import annotations

import secrets
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import fields, replace
from itertools import repeat

from keepstep.core.network.findings import Device, FabricLink, NetworkFinding
from keepstep.core.network.summary import Summary
from keepstep.inputs.messages import quoted
from keepstep.monitor.network.clocks.tracker import ClockTracker
from keepstep.monitor.network.diagnosis.flows import FlowWindow
from keepstep.monitor.network.diagnosis.localiser import Localiser
from keepstep.monitor.network.documents import Document, device_json, finding_json, link_json
from keepstep.monitor.network.matrix import Direction, Matrix, MatrixCell, join_reports
from keepstep.monitor.network.messages import FLOWS_PER_PAIR, REPORT_LAG, ProbePlan, Report
from keepstep.monitor.network.paths.resolver import PathResolver
from keepstep.monitor.network.paths.topology import Topology
from keepstep.monitor.network.roster import Roster
from keepstep.monitor.network.windows import choose_window_s

_MAX_DRIFT_PPB = 1e9
_CELL_KEYS = tuple(field.name for field in fields(MatrixCell))


class Collector:
    """The state of the fleet monitor.

    Args:
        window_s: None chooses the length from the size of the fleet.
        reference: The preferred reference clock.
    """

    def __init__(
        self, topology: Topology | None = None, window_s: float | None = None, reference: str | None = None
    ) -> None:
        self._fixed_window_s = window_s
        self.window_s = window_s or choose_window_s(0)
        self._id = secrets.randbits(63)
        self._window = 0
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
        self._too_slow = False

    def plans(self, hosts: Iterable[str], *, busy_s: float = 0.0) -> dict[str, ProbePlan]:
        """Start a window and return a plan for each of `hosts`. `busy_s` is how long the analysis takes."""
        self._window += 1
        self._roster.enrol(hosts)
        self.window_s = self._fixed_window_s or choose_window_s(len(self._roster.hosts), busy_s)
        self._too_slow = busy_s > self.window_s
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
            plans[host] = ProbePlan(
                collector=self._id,
                window=self._window,
                window_s=self.window_s,
                peers=peers,
                drift_ppb={peer: ppb for peer, ppb in relative_ppb.items() if abs(ppb) < _MAX_DRIFT_PPB},
                trace=trace,
                retrace=tuple(peer for peer in self._resolver.retrace(host) if peer in names),
            )
        return plans

    def ingest(
        self,
        reports: Mapping[str, Report],
        *,
        now: float = 0.0,
        invalid: Mapping[str, str] | None = None,
        failures: Mapping[str, str] | None = None,
    ) -> None:
        """Analyse the answers to the last plans.

        Args:
            now: The Unix time.
            invalid: By host, why its report could not be decoded.
            failures: By host, why it gave no report, where that is known.
        """
        reports = self._accept(reports, dict(invalid or {}), failures or {})
        self._tracker.update(reports)
        self._resolver.update(reports)
        directions = list(join_reports(reports, self._tracker.estimates()))
        self._findings = self._localiser.update(self._flows(directions, reports))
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

    def _accept(
        self, reports: Mapping[str, Report], invalid: dict[str, str], failures: Mapping[str, str]
    ) -> dict[str, Report]:
        """Record each host's status. Return the valid reports, without measurements of other windows."""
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
                if (report.collector, report.window) != (self._id, self._window - REPORT_LAG):
                    report = replace(report, window=None, outbound=(), inbound=())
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
        if self._too_slow:
            warnings.append(
                f"the analysis takes longer than the window of {self.window_s:g}s: raise --net-window"
            )
        return warnings

    def summary(self) -> Summary:
        hosts = self._roster.hosts
        switches: dict[str, set[Device]] = defaultdict(set)
        for link in self._links:
            if link.source.kind == "host" and link.target.kind != "host" and link.source.name in hosts:
                switches[link.source.name].add(link.target)
        return Summary(
            window=self._window,
            window_s=self.window_s,
            measured_at=self._measured_at,
            findings=tuple(self._findings),
            reference=self._tracker.reference,
            clocks={name: one for name, one in self._tracker.estimates().items() if name in hosts},
            hosts={name: host.summary(self._inbound.get(name, ())) for name, host in hosts.items()},
            switches={name: tuple(sorted(devices)) for name, devices in switches.items()},
        )

    def document(self, name: str) -> Document:
        """Return the "clocks", "matrix" or "diagnosis" document, without the header that they share."""
        return {"clocks": self._clocks, "matrix": self._pairs, "diagnosis": self._diagnosis}[name]()

    def _clocks(self) -> Document:
        estimates = self._tracker.estimates()
        rows = []
        for name, host in self._roster.hosts.items():
            estimate, report = estimates.get(name), host.report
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

    def _pairs(self) -> Document:
        ends = {end for cell in self._cells for end in (cell.source, cell.target)}
        return {
            "hosts": sorted(ends.union(self._roster.hosts)),
            "pairs": [{key: getattr(cell, key) for key in _CELL_KEYS} for cell in self._cells],
        }

    def _diagnosis(self) -> Document:
        # A finding outlasts the paths through its component, and must remain on the map.
        links, devices = set(self._links), {Device(name, "host") for name in self._roster.hosts}
        unconfirmed = self._localiser.unconfirmed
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
            "warnings": self.warnings(),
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
