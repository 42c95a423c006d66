"""The fleet monitor's Prometheus metrics, for a job's controller and for `keepstep monitor`.

No series is labeled by pair, and only the worst hosts and suspects are exported, so a scrape has at most
350 series in a fleet of any size. The HTTP API has every pair.
"""

from __future__ import annotations

import heapq
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import get_args

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from keepstep.core.network.findings import Component, FabricLink, Symptom
from keepstep.core.network.summary import HostSummary, Summary
from keepstep.escaping import for_terminal

MAX_HOSTS = 32
MAX_SUSPECTS = 32
MAX_REASONS = 16
RATIO_WINDOWS = 15  # one window has too few probes for a loss ratio
STALE_WINDOWS = 5
MIN_STALE_S = 10.0

_Counts = Mapping[str, int]


class NetMetrics:
    """Turns each window's summary into metrics. Stale measurements are withheld, not shown as current."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._summary = Summary()
        self._measured_s = clock()
        self._recent: deque[Mapping[str, HostSummary]] = deque(maxlen=RATIO_WINDOWS + 1)
        self._probes, self._rejected = _FleetCounter(), _FleetCounter()

    def update(self, summary: Summary) -> None:
        """Take the summary of the latest window."""
        if summary.measured_at not in (None, self._summary.measured_at):
            self._measured_s = self._clock()
        self._summary = summary
        if not summary.hosts:  # the analysis counts from zero again, but the probers do not
            self._recent.clear()
            self._probes.update({})
            return
        self._recent.append(summary.hosts)
        self._probes.update({name: _outcomes(host) for name, host in summary.hosts.items()})
        self._rejected.update(
            {name: host.rejected if host.reporting else None for name, host in summary.hosts.items()}
        )

    def text(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        return generate_latest(self)

    def collect(self) -> Iterator[Metric]:
        """Implement Prometheus's collector protocol."""
        return self.families()

    def families(self) -> Iterator[Metric]:
        """Yield all metric families."""
        summary, age_s = self._summary, self._clock() - self._measured_s
        yield GaugeMetricFamily(
            "keepstep_net_data_age_seconds",
            "Time since the last window with measurements, or since the monitor started.",
            age_s,
        )
        reporting = sum(host.reporting for host in summary.hosts.values())
        yield _gauge(
            "keepstep_net_hosts",
            "Enrolled hosts by whether their prober reports: reporting or silent.",
            "state",
            [("reporting", reporting), ("silent", len(summary.hosts) - reporting)],
        )
        yield self._probes.family(
            "keepstep_net_probes", "Probes by outcome: received, lost or corrupt.", "outcome"
        )
        yield self._rejected.family(
            "keepstep_net_rejected_packets", "Packets that probers dropped, by reason.", "reason"
        )
        current = summary if age_s <= max(MIN_STALE_S, STALE_WINDOWS * summary.window_s) else Summary()
        yield from _suspect_metrics(current)
        yield from _delay_metrics(current.hosts)
        yield from _ratio_metrics(current.hosts, self._recent[0] if len(self._recent) > RATIO_WINDOWS else {})
        yield from _clock_metrics(current)


class _FleetCounter:
    """Sums the hosts' counters, and never falls when a host restarts or leaves."""

    def __init__(self) -> None:
        self._totals: Counter[str] = Counter()
        self._seen: dict[str, _Counts] = {}

    def update(self, hosts: Mapping[str, _Counts | None]) -> None:
        """Take each host's counts since its start, or None where they are unknown."""
        seen, self._seen = self._seen, {}
        for host, counts in hosts.items():
            before = seen.get(host, {})
            self._seen[host] = before if counts is None else counts
            if counts is None or counts == before:
                continue
            restarted = any(counts.get(key, 0) < count for key, count in before.items())
            for key, count in counts.items():
                label = key if key in self._totals or len(self._totals) < MAX_REASONS else "other"
                self._totals[label] += count if restarted else count - before.get(key, 0)

    def family(self, name: str, meaning: str, label: str) -> Metric:
        family = CounterMetricFamily(name, meaning, labels=[label])
        for key, count in sorted(self._totals.items()):
            family.add_metric([for_terminal(key)], count)
        return family


def _outcomes(host: HostSummary) -> _Counts:
    return {"received": host.sent - host.lost - host.corrupt, "lost": host.lost, "corrupt": host.corrupt}


def _gauge(name: str, meaning: str, label: str, values: Iterable[tuple[str, float]]) -> Metric:
    family = GaugeMetricFamily(name, meaning, labels=[label])
    for key, value in values:
        family.add_metric([for_terminal(key)], value)
    return family


def _worst_hosts(name: str, meaning: str, values: Mapping[str, float | None]) -> Metric:
    known = [(host, value) for host, value in sorted(values.items()) if value is not None]
    worst = heapq.nlargest(MAX_HOSTS, known, key=lambda item: abs(item[1]))
    return _gauge(name, f"{meaning} Only the {MAX_HOSTS} worst hosts.", "host", worst)


def _component_label(component: Component) -> str:
    if isinstance(component, FabricLink):
        return f"link {component.source.name} -> {component.target.name} {component.port}".rstrip()
    return f"{component.kind} {component.name}"


def _suspect_metrics(summary: Summary) -> Iterator[Metric]:
    counts = Counter(finding.symptom for finding in summary.findings)
    yield _gauge(
        "keepstep_net_suspects",
        "Confirmed suspects by symptom: loss, corruption, congestion or delay.",
        "symptom",
        [] if summary.measured_at is None else [(symptom, counts[symptom]) for symptom in get_args(Symptom)],
    )
    family = GaugeMetricFamily(
        "keepstep_net_suspect",
        f"1 for each confirmed suspect. At most {MAX_SUSPECTS}, with congestion last.",
        labels=["component", "symptom"],
    )
    ranked = sorted(summary.findings, key=lambda finding: (finding.symptom == "congestion", -finding.score))
    labels = dict.fromkeys(
        (for_terminal(one.qualify(_component_label(one.component))), one.symptom) for one in ranked
    )
    for values in list(labels)[:MAX_SUSPECTS]:
        family.add_metric(values, 1)
    yield family


def _delay_metrics(hosts: Mapping[str, HostSummary]) -> Iterator[Metric]:
    yield _worst_hosts(
        "keepstep_net_delay_p50_seconds",
        "Median one-way delay to the host from the slowest sender.",
        {name: host.p50_s for name, host in hosts.items()},
    )
    yield _worst_hosts(
        "keepstep_net_delay_p99_seconds",
        "99th percentile of the one-way delay to the host from the slowest sender.",
        {name: host.p99_s for name, host in hosts.items()},
    )
    yield _worst_hosts(
        "keepstep_net_queueing_seconds",
        "Median minus the lowest recent delay to the host from the most congested sender.",
        {name: host.queueing_s for name, host in hosts.items()},
    )


def _ratio_metrics(hosts: Mapping[str, HostSummary], earlier: Mapping[str, HostSummary]) -> Iterator[Metric]:
    loss, corruption = {}, {}
    for name, host in hosts.items():
        before = earlier.get(name)
        if before is None or before.sent > host.sent:
            before = HostSummary(reporting=False)
        if host.reporting and (sent := host.sent - before.sent):
            loss[name] = (host.lost - before.lost) / sent
            corruption[name] = (host.corrupt - before.corrupt) / sent
    span = f"Share of the probes to the host in the last {RATIO_WINDOWS} windows that"
    yield _worst_hosts("keepstep_net_loss_ratio", f"{span} were lost.", loss)
    yield _worst_hosts("keepstep_net_corruption_ratio", f"{span} arrived damaged.", corruption)


def _clock_metrics(summary: Summary) -> Iterator[Metric]:
    clocks = summary.clocks
    offsets = _worst_hosts(
        "keepstep_net_clock_offset_seconds",
        "The host's clock minus the reference host's.",
        {host: clock.offset_ns / 1e9 for host, clock in clocks.items()},
    )
    yield offsets
    shown = {sample.labels["host"] for sample in offsets.samples}
    yield _gauge(
        "keepstep_net_clock_bound_seconds",
        "Largest possible error of each exported offset.",
        "host",
        [(host, clock.bound_ns / 1e9) for host, clock in clocks.items() if for_terminal(host) in shown],
    )
    yield _worst_hosts(
        "keepstep_net_clock_drift_ratio",
        "Growth of the offset, in seconds per second.",
        {host: clock.drift_ppb / 1e9 for host, clock in clocks.items()},
    )
