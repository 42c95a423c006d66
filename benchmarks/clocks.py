"""Accuracy and cost of clock synchronisation, with real probers on a leaf-spine fabric of network namespaces.

All namespaces share one system clock, so the truth is exact. Each prober adds a constant error of up to ±5 ms and
±30 ppm to its timestamps. An error is one host's estimated offset from the reference minus the true offset:

- `*_p99_ns`: at the time that the estimate is for, which is the middle of its window.
- `*_ntp_p99_ns`: the NTP-style estimate from the same probes on all 16 flows, at the time of its best exchange.
- `*_ntp_one_flow_p99_ns`: the same from one flow, like an NTP client that keeps its source port.
- `*_now_p99_ns`: extrapolated to the arrival of the next estimate, 2.5 windows later, when it is oldest.
- `*_cold_p99_ns`: like the first, from a tracker that has not seen the fabric before the load.
- `*_bound_share`, `*_now_bound_share`: the share of errors within the reported bound, of both trackers.
- `*_delay_p50_ns`: the true one-way delay of the probes, which shows how much of the fabric a load fills.

The loads run one after another, on the same probers. The fabric needs root, iproute2 and nftables. A larger
fleet, whose clocks also wander, is simulated.
"""

from __future__ import annotations

import json
import random
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

import numpy as np

from benchmarks.support.common import ROOT, Options, start, table, write_results
from benchmarks.support.ntp_baseline import Probe, ntp_estimate
from keepstep.core.network.clocks import ClockEstimate
from keepstep.monitor.network.clocks.tracker import ClockTracker
from keepstep.monitor.network.messages import FLOWS_PER_PAIR, REPORT_LAG, Report
from tests.support.fabric import Fabric, fabric
from tests.support.fabric_probers import Probers, probers
from tests.support.network import NetworkUnavailableError
from tests.support.simulated_clocks import Fleet
from tests.support.skewed_prober import Skew

SEED = 1
REFERENCE = "h0"
WINDOW_S = 2.0
OLDEST_NS = round((REPORT_LAG + 0.5) * WINDOW_S * 1e9)
LINK_MBIT_S = 50.0
# TCP connections are renewed this often, so that no single choice of ECMP paths decides a result.
CONNECTION_WINDOWS = 5


def saturate_spines(network: Fabric, flows: tuple[int, int]) -> None:
    """Limit the links from the leaves to the spines, and fill them with TCP flows in both directions."""
    for wire in network.wires:
        if wire.target in network.spines:
            network.limit(wire, LINK_MBIT_S)
    network.traffic("h0", "h2", flows=flows[0])
    network.traffic("h3", "h1", flows=flows[1])


def saturate_downlink(network: Fabric) -> None:
    network.limit(network.downlink("h2"), LINK_MBIT_S)
    network.traffic("h1", "h2", flows=8)


# Name, load, and windows in a full and in a quick run. There are four spine links in each direction.
LOADS: tuple[tuple[str, Callable[[Fabric], None], int, int], ...] = (
    ("idle", lambda network: None, 60, 5),
    ("tcp", partial(saturate_spines, flows=(6, 3)), 60, 5),
    ("downlink", saturate_downlink, 15, 3),  # every path to one host is queued
    ("flood", partial(saturate_spines, flows=(32, 32)), 15, 3),  # every path between the leaves is
)


class Truth:
    """The errors that the probers add to their clocks, and the raw probes that they record."""

    def __init__(self, hosts: Collection[str], directory: Path) -> None:
        chance = random.Random(SEED)
        self.skews = {
            host: Skew(chance.randint(-5_000_000, 5_000_000), chance.uniform(-30e3, 30e3), time.time_ns())
            for host in hosts
        }
        self._taps = {host: directory / host for host in hosts}
        for path in self._taps.values():
            path.touch()

    def commands(self) -> dict[str, list[str]]:
        script = str(ROOT / "benchmarks/support/tapped_prober.py")
        return {
            host: [sys.executable, "-P", script, json.dumps(asdict(skew)), str(self._taps[host])]
            for host, skew in self.skews.items()
        }

    def take_probes(self) -> dict[tuple[str, str], list[Probe]]:
        """Return the probes of the latest reports by source and target."""
        probes: dict[tuple[str, str], list[Probe]] = {}
        for target, path in self._taps.items():
            probes |= {
                (source, target): found for source, found in map(json.loads, path.read_text().splitlines())
            }
            path.write_text("")
        return probes

    def offset_ns(self, host: str, reference_ns: int) -> int:
        """Return the host's clock minus the reference's when the latter shows `reference_ns`."""
        true_ns = reference_ns
        for _ in range(3):
            true_ns = reference_ns - self.skews[REFERENCE].error_ns(true_ns)
        return self.skews[host](true_ns) - reference_ns


class Scores:
    """The errors under one load."""

    def __init__(self, truth: Truth, tracker: ClockTracker) -> None:
        self._truth = truth
        self._trackers = {"": tracker, "cold_": ClockTracker(REFERENCE)}
        self._samples: defaultdict[str, list[float]] = defaultdict(list)

    def add_window(
        self, reports: Mapping[str, Report], probes: Mapping[tuple[str, str], Sequence[Probe]]
    ) -> None:
        for tracker in self._trackers.values():
            tracker.update(reports)
        for host in self._truth.skews.keys() - {REFERENCE}:
            for prefix, tracker in self._trackers.items():
                estimate = tracker.estimates().get(host) if tracker.reference == REFERENCE else None
                self._samples["missing"].append(estimate is None)
                if estimate is not None:
                    self._add_estimate(prefix, host, estimate)
            for name, flows in ("ntp_", FLOWS_PER_PAIR), ("ntp_one_flow_", 1):
                forward, reverse = (
                    [probe for probe in probes.get(direction, ()) if probe[2] < flows]
                    for direction in ((REFERENCE, host), (host, REFERENCE))
                )
                if forward and reverse:
                    at_ns, offset_ns = ntp_estimate(forward, reverse)
                    self._samples[name].append(abs(offset_ns - self._truth.offset_ns(host, at_ns)))
        for (source, target), points in probes.items():
            for sent_ns, transit_ns, _ in points:
                offsets_ns = [self._truth.skews[host].error_ns(sent_ns) for host in (source, target)]
                self._samples["delay_"].append(transit_ns + offsets_ns[0] - offsets_ns[1])

    def figures(self) -> dict[str, float]:
        figures = {"estimates": float(len(self._samples[""]))}
        for name in ("", "ntp_", "ntp_one_flow_", "now_", "cold_", "bound_", "delay_"):
            for percent in (50, 99):
                figures[f"{name}p{percent}_ns"] = _percentile(self._samples[name], percent)
        for name in ("bound", "now_bound", "missing"):
            figures[f"{name}_share"] = float(np.mean(self._samples[name]))
        return figures

    def _add_estimate(self, prefix: str, host: str, estimate: ClockEstimate) -> None:
        self._samples[f"{prefix}bound_"].append(estimate.bound_ns)
        for name, at_ns in ("", estimate.at_ns), ("now_", estimate.at_ns + OLDEST_NS):
            error_ns = abs(estimate.offset_at(at_ns) - self._truth.offset_ns(host, at_ns))
            self._samples[prefix + name].append(error_ns)
            self._samples[f"{name}bound"].append(error_ns <= estimate.bound_at(at_ns))


def measure(network: Fabric, running: Probers, truth: Truth, quick: bool) -> dict[str, float]:
    """Run all loads. A window is scored under the load that it ran with, `REPORT_LAG` steps later."""
    tracker = ClockTracker(REFERENCE)
    scores = {name: Scores(truth, tracker) for name, *_ in LOADS}
    schedule = [(name, load, number) for name, load, *windows in LOADS for number in range(windows[quick])]
    running.step()  # starts the probers
    for step in range(len(schedule) + REPORT_LAG):
        reports, probes = running.step(), truth.take_probes()
        if step == 0:
            began_s, before = time.monotonic(), reports
        if step < len(schedule):
            _, load, number = schedule[step]
            if number % CONNECTION_WINDOWS == 0:
                network.heal()
                load(network)
        if step >= REPORT_LAG:
            scores[schedule[step - REPORT_LAG][0]].add_window(reports, probes)
    cpu_s = max(report.cpu_s - before[host].cpu_s for host, report in reports.items())
    figures = {f"{name}_{key}": value for name in scores for key, value in scores[name].figures().items()}
    return figures | {"prober_cpu_share": cpu_s / (time.monotonic() - began_s)}


def on_fabric(quick: bool) -> dict[str, float]:
    with fabric(4, parallel=2) as network, tempfile.TemporaryDirectory(prefix="keepstep-clocks-") as name:
        truth = Truth(network.hosts, Path(name))
        with probers(network, window_s=WINDOW_S, commands=truth.commands()) as running:
            return measure(network, running, truth, quick)


def simulate(hosts: int, windows: int) -> list[tuple[float, ...]]:
    """Return the number, p50 and p99 error, extrapolated p99, share within bounds and CPU time of each window.

    Clocks wander by up to ±2 µs per minute. Half of the probes are queued, and in one of 20 directions all are.
    """
    fleet, tracker = Fleet(hosts, SEED, wander_ns=2_000, probes=150), ClockTracker(REFERENCE)
    always: dict[tuple[str, str], bool] = defaultdict(lambda: fleet.random.random() < 0.05)
    fleet.queue = lambda source, target, times: (
        fleet.random.uniform(1e5, 1e6, len(times))
        * (always[source, target] | (fleet.random.random(len(times)) < 0.5))
    )
    rows: list[tuple[float, ...]] = []
    for window in range(1, windows + 1):
        reports = fleet.reports()
        began_s = time.process_time()
        tracker.update(reports)
        cpu_s = time.process_time() - began_s
        estimates = {host: one for host, one in tracker.estimates().items() if host != REFERENCE}
        assert len(estimates) == hosts - 1
        errors, later = (
            np.abs(
                [fleet.error_ns(host, REFERENCE, estimate, age_ns) for host, estimate in estimates.items()]
            )
            for age_ns in (0, OLDEST_NS)
        )
        within = float(np.mean(errors <= [estimate.bound_ns for estimate in estimates.values()]))
        rows.append(
            (window, _percentile(errors, 50), _percentile(errors, 99), _percentile(later, 99), within, cpu_s)
        )
    return rows


def _percentile(values: Sequence[float] | np.ndarray, percent: int) -> float:
    return float(np.percentile(values, percent, method="inverted_cdf"))


def main(options: Options) -> None:
    rows = simulate(256, 3 if options.quick else 10)
    print("256 simulated hosts")
    print(table(("window", "p50 ns", "p99 ns", "now p99 ns", "within bound", "CPU s"), rows))
    figures = {
        "sim256_first_p99_ns": rows[0][2],
        "sim256_p99_ns": max(row[2] for row in rows[1:]),
        "sim256_now_p99_ns": max(row[3] for row in rows[1:]),
        "sim256_bound_share": float(np.mean([row[4] for row in rows])),
    }
    if not options.quick:
        figures["sim1024_update_s"] = max(row[5] for row in simulate(1024, 3))
        print(f"1,024 simulated hosts: {figures['sim1024_update_s']:.2f} s of CPU time per window")
    try:
        figures |= on_fabric(options.quick)
    except NetworkUnavailableError as error:
        print(f"The fabric was not measured: {error}")
    else:
        names = [name for name, *_ in LOADS]
        keys = [key.removeprefix("idle_") for key in figures if key.startswith("idle_")]
        cells = [
            [key, *(f"{figures[f'{name}_{key}']:,.{3 * key.endswith('share')}f}" for name in names)]
            for key in keys
        ]
        print("\n" + table(("4 hosts on the fabric", *names), cells))
        print(f"Busiest prober: {figures['prober_cpu_share']:.1%} of a core")
    write_results(options, figures, {"clocks": SEED}, ("numpy", "scipy"))


if __name__ == "__main__":
    start(main, __doc__)
