"""Plans each window, and turns the hosts' reports into clock estimates, a matrix and a diagnosis.

The collector does no I/O and reads no clock. Call `plans` and then `ingest` once per window. Each network
is analysed separately, by a `NetworkPlane`.
"""

from __future__ import annotations

import secrets
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from keepstep.core.network.findings import Device
from keepstep.core.network.summary import HostSummary, Summary
from keepstep.monitor.network.documents import EMPTY, Document
from keepstep.monitor.network.messages import REPORT_LAG, ProbedNetwork, ProbePlan, Report
from keepstep.monitor.network.paths.topology import Topology
from keepstep.monitor.network.plane import NetworkPlane, some_hosts
from keepstep.monitor.network.windows import WINDOW_PER_NETWORK_S, choose_window_s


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
        self._topology, self._reference = topology, reference
        self._networks: dict[str, list[ProbedNetwork]] = {}  # by host, as last reported
        self._planes = {"": NetworkPlane("", topology, reference)}
        self._too_slow = False

    def plans(self, hosts: Iterable[str], *, busy_s: float = 0.0) -> dict[str, list[ProbePlan]]:
        """Start a window and return the plans of each of `hosts`. `busy_s` is how long the analysis takes."""
        self._window += 1
        self._networks = {host: self._networks.get(host, []) for host in sorted(hosts)}
        self._enrol()
        self.window_s = self._fixed_window_s or choose_window_s(
            len(self._networks), busy_s, self._most_networks()
        )
        self._too_slow = busy_s > self.window_s
        window = ProbePlan(collector=self._id, window=self._window, window_s=self.window_s)
        by_plane = [plane.plans(window) for plane in self._planes.values()]
        return {host: [plans[host] for plans in by_plane if host in plans] for host in self._networks}

    def ingest(
        self,
        reports: Mapping[str, Sequence[Report]],
        *,
        now: float = 0.0,
        invalid: Mapping[str, str] | None = None,
        failures: Mapping[str, str] | None = None,
    ) -> None:
        """Analyse the answers to the last plans.

        Args:
            reports: By host, one for each of its networks.
            now: The Unix time.
            invalid: By host, why its report could not be decoded.
            failures: By host, why it gave no report, where that is known.
        """
        by_network: dict[str, dict[str, Report]] = defaultdict(dict)
        for host in filter(reports.__contains__, self._networks):
            self._networks[host] = [report.network for report in reports[host]]
            for report in reports[host]:
                is_due = (report.collector, report.window) == (self._id, self._window - REPORT_LAG)
                by_network[report.network.name][host] = (
                    report if is_due else replace(report, window=None, outbound=(), inbound=())
                )
        self._enrol()
        for name, plane in self._planes.items():
            plane.ingest(by_network[name], now, invalid or {}, failures or {})

    def warnings(self) -> list[str]:
        """Return the current problems with the monitor's own setup. A lasting problem keeps its text."""
        labels = defaultdict(list)
        for plane in self._planes.values():
            for warning in (*plane.warnings(), *self._missing_hosts(plane)):
                labels[warning].append(plane.label)
        warnings = [
            f"{', '.join(filter(None, names))}: {text}" if any(names) else text
            for text, names in labels.items()
        ]
        if self._too_slow:
            warnings.append(
                f"the analysis takes longer than the window of {self.window_s:g}s: raise --net-window"
            )
        networks = self._most_networks()
        needed_s = networks * WINDOW_PER_NETWORK_S
        if networks > 1 and self._fixed_window_s and self.window_s < needed_s / 2:
            warnings.append(
                f"a window of {self.window_s:g}s has too few probes for {networks} networks: "
                f"raise --net-window to {needed_s:g}s"
            )
        return warnings

    def summary(self) -> Summary:
        parts = {plane: plane.summary() for plane in self._planes.values()}
        hosts: dict[str, list[HostSummary]] = defaultdict(list)
        switches: dict[str, tuple[Device, ...]] = {}
        for part in parts.values():
            for name, host in part.hosts.items():
                hosts[name].append(host)
                if name in part.switches:
                    switches[name] = switches.get(name, ()) + part.switches[name]
        return replace(
            parts[self._clock_plane()],
            window=self._window,
            window_s=self.window_s,
            measured_at=_largest(part.measured_at for part in parts.values()),
            findings=tuple(finding for part in parts.values() for finding in part.findings),
            hosts={name: _combine_summaries(summaries) for name, summaries in hosts.items()},
            switches=switches,
        )

    def document(self, name: str) -> Document:
        """Return the "clocks", "matrix" or "diagnosis" document, without the header that they share."""
        if name == "clocks":
            return self._clock_plane().clocks(self._networks)
        parts = [plane.matrix() if name == "matrix" else plane.diagnosis() for plane in self._planes.values()]
        document = {key: [item for part in parts for item in part.get(key, ())] for key in EMPTY[name]}
        if name == "matrix":
            return document | {"hosts": sorted(set(document["hosts"]))}
        for key in ("devices", "links"):
            document[key] = list({tuple(item.values()): item for item in document[key]}.values())
        document["findings"].sort(
            key=lambda finding: (finding["symptom"] not in ("loss", "corruption"), -finding["score"])
        )
        return document | {"warnings": self.warnings(), "hosts": _combine_rows(document["hosts"])}

    def _enrol(self) -> None:
        """Put each host into the planes of its networks, or into the default one until they are known."""
        members: dict[str, dict[str, ProbedNetwork | None]] = {"": {}}
        for host, networks in self._networks.items():
            for network in networks:
                members.setdefault(network.name, {})[host] = network
            if not networks:
                members[""][host] = None
        self._planes = {
            name: self._planes.get(name) or NetworkPlane(name, self._topology, self._reference)
            for name in sorted(members)
        }
        for name, plane in self._planes.items():
            plane.enrol(members[name])
        default = self._planes[""]
        if len(self._planes) > 1 and default.members:
            default.label = "default" if default.interface in self._planes else default.interface

    def _most_networks(self) -> int:
        return max([1, *map(len, self._networks.values())])

    def _clock_plane(self) -> NetworkPlane:
        """Return the first network that relates the most clocks, preferably one that the job uses."""
        return max(self._planes.values(), key=lambda plane: (plane.clock_count, plane.used))

    def _missing_hosts(self, plane: NetworkPlane) -> Iterator[str]:
        missing = [
            host for host, networks in self._networks.items() if networks and host not in plane.members
        ]
        if missing and plane.members:
            yield (
                f"not probed on {some_hosts(missing)}: give the interface an address there, or, if its name "
                "differs between hosts, list the subnets in --net-address"
            )


def _largest(values: Iterable[float | None]) -> float | None:
    return max((value for value in values if value is not None), default=None)


def _combine_summaries(parts: Sequence[HostSummary]) -> HostSummary:
    """Return a host's worst delays and total counts over its networks."""
    return HostSummary(
        reporting=any(part.reporting for part in parts),
        p50_s=_largest(part.p50_s for part in parts),
        p99_s=_largest(part.p99_s for part in parts),
        queueing_s=_largest(part.queueing_s for part in parts),
        sent=sum(part.sent for part in parts),
        lost=sum(part.lost for part in parts),
        corrupt=sum(part.corrupt for part in parts),
        rejected=dict(sum((Counter(part.rejected) for part in parts), Counter[str]())),
        cpu_s=max(part.cpu_s for part in parts),
    )


def _combine_rows(rows: Iterable[Document]) -> list[Document]:
    """Return one row for each host: that of its first network, with the problems of all."""
    combined: dict[str, Document] = {}
    for row in rows:
        if (first := combined.setdefault(row["host"], row)) is not row:
            first["rejected"] = dict(Counter(first["rejected"]) + Counter(row["rejected"]))
            if first["status"] == "ok":
                first.update(status=row["status"], detail=row["detail"])
    return [combined[host] for host in sorted(combined)]
