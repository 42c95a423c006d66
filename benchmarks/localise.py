"""Precision, recall, false alarms and speed of fault localisation, simulated and on network namespaces.

The simulation has 128 hosts, 16 leaves and 8 spines, the monitor's own mesh, and 100,000 probes per window.

- `precision_100k`, `recall_100k`: one window without history or confirmation. 1 to 3 directed links lose 0.5 to
  5% (log-uniform). All other links lose 1e-5 in half of the trials and 1e-4 in the others. Only the exact link
  counts, not an alternative.
- `voting_*`: 007-style voting on the same probes, with its usual threshold. `tuned_voting_*` uses the
  threshold with the best F1 score, chosen afterwards from the true faults.
- `false_alarm_rate`: the share of windows with a confirmed finding if every link loses 1e-4.
  `uneven_false_alarm_rate`: if the links' rates are log-normal with that mean.
- `solve_1024_s`: the slowest window of 1,024 hosts at the full probe rate, including the first.

The fabric has 8 hosts with clock errors of up to ±5 ms and ±30 ppm, 4 leaves, 2 spines, real probers, traced
paths and windows of 1 s. A trial counts in `*_named` if the right component and symptom, without alternatives,
is the only finding that is confirmed between the fault and the end of its repair. It needs root and nftables.

The rail trials use 6 such hosts with a management network and two rails of 3 leaves and 1 spine each, traced
paths, no topology file, and the default window of 3 s. The finding must also name the right network.

- `rail_named`: one direction of a host's rail loses 2%. Its signal must be the one that drains that host.
- `rail_leaf_named`: a leaf of one rail drops everything. No signal may drain a host.
- `management_named`: one direction of a host's management link loses 2%. No signal may drain a host.
- `rails_cpu_ratio`: the probers' CPU time per second with eight rails, divided by that with a single network.
"""

from __future__ import annotations

import math
import os
import random
import re
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any, TypeVar

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root
if __name__ == "__main__":
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # as in the monitor's analysis process

from benchmarks.support.common import Options, start, table, write_results
from benchmarks.support.voting import USUAL_SHARE, ranking
from keepstep.core.network.findings import Component
from keepstep.core.network.signals import UPLINK_LOSS, NetworkSignals
from keepstep.monitor.network.collector import Collector
from keepstep.monitor.network.diagnosis.localiser import Localiser
from keepstep.monitor.network.documents import finding_json
from keepstep.monitor.network.paths.topology import read_topology
from tests.support.fabric import Fabric, RailFabric, fabric, rail_fabric
from tests.support.fabric_probers import probers
from tests.support.network import NetworkUnavailableError
from tests.support.simulated_flows import Fault, SimulatedFabric
from tests.support.skewed_prober import Skew

SEED = 1
PROBES = 100_000
BACKGROUNDS = {"1e-5": 1e-5, "1e-4": 1e-4}
TRIALS_PER_FABRIC = 10
WINDOWS_PER_FABRIC = 30
WINDOW_S = 1.0
FABRIC_LOSS = 0.02
WARM_UP_WINDOWS = 8
PATIENCE_WINDOWS = 10
CPU_PHASE_S = 45.0

Network = TypeVar("Network", Fabric, RailFabric)
Named = tuple[str, str]  # a component's name and a symptom
Trial = tuple[Collection[Component], Collection[Component]]  # the faulty and the blamed components


def random_faults(simulated: SimulatedFabric, count: int) -> dict[Component, Fault]:
    chosen = simulated.random.choice(len(simulated.links), count, replace=False)
    rates = simulated.random.uniform(math.log(0.005), math.log(0.05), count)
    return {simulated.links[i]: Fault(loss=math.exp(rate)) for i, rate in zip(chosen, rates, strict=True)}


def precision_recall(trials: Sequence[Trial]) -> tuple[float, float]:
    right = sum(component in faulty for faulty, blamed in trials for component in blamed)
    return right / max(sum(len(blamed) for _, blamed in trials), 1), right / sum(len(f) for f, _ in trials)


def f1_score(trials: Sequence[Trial]) -> float:
    precision, recall = precision_recall(trials)
    return 2 * precision * recall / (precision + recall or 1)


def accuracy(fabrics: int) -> dict[str, float]:
    ours: dict[str, list[Trial]] = {name: [] for name in BACKGROUNDS}
    ranked = []
    for number in range(fabrics):
        name, background = list(BACKGROUNDS.items())[number % len(BACKGROUNDS)]
        simulated = SimulatedFabric(128, 16, 8, seed=SEED + number, background=background)
        for _ in range(TRIALS_PER_FABRIC):
            faults = random_faults(simulated, int(simulated.random.integers(1, 4)))
            flows, localiser = simulated.window(faults, PROBES), Localiser()
            localiser.update(flows)
            ours[name].append((faults, [finding.component for finding in localiser.unconfirmed]))
            ranked.append((faults, ranking(flows)))

    def voting(least_votes: float, least_share: float) -> list[Trial]:
        return [
            (faults, [link for link, votes, share in links if votes >= least_votes and share >= least_share])
            for faults, links in ranked
        ]

    thresholds = [(votes / 4, share / 100) for votes in range(13) for share in range(21)]
    results = {
        "{}_100k": [trial for trials in ours.values() for trial in trials],
        **{f"{{}}_100k_background_{name}": trials for name, trials in ours.items()},
        "voting_{}_100k": voting(0, USUAL_SHARE),
        "tuned_voting_{}_100k": max((voting(*threshold) for threshold in thresholds), key=f1_score),
    }
    figures = {"simulated_trials": float(len(ranked))}
    for pattern, trials in results.items():
        figures[pattern.format("precision")], figures[pattern.format("recall")] = precision_recall(trials)
    return figures


def false_alarms(fabrics: int) -> dict[str, float]:
    figures = {"quiet_decisions": float(fabrics * WINDOWS_PER_FABRIC)}
    for prefix, uneven in (("", False), ("uneven_", True)):
        confirmed = unconfirmed = 0
        for number in range(fabrics):
            simulated = SimulatedFabric(128, 16, 8, seed=SEED + number, background=1e-4, uneven=uneven)
            localiser = Localiser()
            localiser.update(simulated.window(probes=PROBES))  # the first window cannot confirm anything
            for _ in range(WINDOWS_PER_FABRIC):
                confirmed += bool(localiser.update(simulated.window(probes=PROBES)))
                unconfirmed += bool(localiser.unconfirmed)
        figures[f"{prefix}false_alarm_rate"] = confirmed / figures["quiet_decisions"]
        figures[f"{prefix}unconfirmed_alarm_rate"] = unconfirmed / figures["quiet_decisions"]
    return figures


def speed(windows: int) -> dict[str, float]:
    simulated = SimulatedFabric(1024, 64, 32, seed=SEED, background=1e-4)
    faults, localiser = random_faults(simulated, 3), Localiser()
    times_s = []
    for _ in range(windows):
        flows = simulated.window(faults)
        began_s = time.perf_counter()
        localiser.update(flows)
        times_s.append(time.perf_counter() - began_s)
    precision, recall = precision_recall([(faults, [finding.component for finding in localiser.confirmed])])
    return {
        "solve_1024_s": max(times_s),
        "solve_1024_median_s": median(times_s),
        "precision_1024": precision,
        "recall_1024": recall,
    }


def lossy_link(network: Fabric, choose: random.Random) -> Named:
    wire = choose.choice(network.wires)
    network.lose(wire, FABRIC_LOSS)
    return f"{wire.source} -> {wire.target}", "loss"


def congested_link(network: Fabric, choose: random.Random) -> Named:
    # Probes are stamped after their own host's queue, so the congested port must be a switch's.
    wire = choose.choice([wire for wire in network.wires if wire.source not in network.hosts])
    network.congest(wire)
    return f"{wire.source} -> {wire.target}", "congestion"


def bad_switch(network: Fabric, choose: random.Random) -> Named:
    switch = choose.choice([*network.leaves, *network.spines])
    network.lose(switch, FABRIC_LOSS)
    return switch, "loss"


def trial(
    network: Fabric | RailFabric, step: Callable[[], set[Named]], expected: Named
) -> tuple[int | None, bool, set[Named]]:
    """Return the windows until the fault was named, whether it cleared after a repair, and what else was named."""
    seen: set[Named] = set()
    windows = None
    for window in range(1, PATIENCE_WINDOWS + 1):
        seen |= step()
        if expected in seen:
            windows = window
            break
    network.heal()
    for _ in range(PATIENCE_WINDOWS):
        seen |= (found := step())
        if not found:
            break
    return windows, not found, seen - {expected}


def describe(finding: dict[str, Any]) -> Named:
    names = [component["name"] for component in (finding["component"], *finding["alternatives"])]
    return " or ".join(names), finding["symptom"]


def random_skews(hosts: Collection[str], choose: random.Random) -> dict[str, Skew]:
    return {
        host: Skew(choose.randint(-5_000_000, 5_000_000), choose.uniform(-30_000, 30_000), time.time_ns())
        for host in hosts
    }


def run_trials(
    network: Network,
    step: Callable[[], set[Named]],
    faults: Mapping[str, Callable[[Network, random.Random], Named]],
    choose: random.Random,
    trials: int,
    prefix: str,
) -> dict[str, float]:
    figures = {f"{prefix}_trials": float(trials)}
    wrong = sum(len(step()) for _ in range(WARM_UP_WINDOWS))
    uncleared = 0
    for name, inject in faults.items():
        named = []
        for _ in range(trials):
            expected = inject(network, choose)
            windows, cleared, others = trial(network, step, expected)
            wrong, uncleared = wrong + len(others), uncleared + (not cleared)
            if windows and not others:
                named.append(windows)
            else:
                print(f"{expected}: named after {windows} windows; also {sorted(others)}", file=sys.stderr)
        figures[f"{name}_named"] = len(named)
        if named:
            figures[f"{name}_median_windows"] = median(named)
    return figures | {f"{prefix}_wrong_findings": wrong, f"{prefix}_uncleared": uncleared}


def on_fabric(trials: int) -> dict[str, float]:
    choose = random.Random(SEED)
    with fabric(8, leaves=4, spines=2) as network, tempfile.TemporaryDirectory() as folder:
        skews = random_skews(network.hosts, choose)
        # The file names the switches. The spine that each flow takes is traced.
        topology = read_topology(network.write_topology(Path(folder) / "topology"))
        collector = Collector(topology, WINDOW_S, "h0")
        with probers(network, window_s=WINDOW_S, skews=skews) as running:

            def step() -> set[Named]:
                collector.ingest(running.exchange(collector.plans(network.hosts)))
                return {describe(finding) for finding in collector.document("diagnosis")["findings"]}

            faults = {inject.__name__: inject for inject in (lossy_link, congested_link, bad_switch)}
            return run_trials(network, step, faults, choose, trials, "fabric")


def lossy_host_link(plane: Fabric, choose: random.Random) -> tuple[str, str]:
    """Return the host and the name of its link."""
    host = choose.choice(list(plane.hosts))
    wire = choose.choice([plane.uplink(host), plane.downlink(host)])
    plane.lose(wire, FABRIC_LOSS)
    return host, f"{plane.name}: {wire.source} -> {wire.target}"


def lossy_rail(network: RailFabric, choose: random.Random) -> Named:
    host, link = lossy_host_link(choose.choice(network.rails), choose)
    return link, f"loss, drains {host}"


def failed_rail_leaf(network: RailFabric, choose: random.Random) -> Named:
    rail = choose.choice(network.rails)
    leaf = choose.choice(rail.leaves)
    rail.lose(leaf, 1.0)
    return f"{rail.name}: {leaf}", "loss"


def lossy_management(network: RailFabric, choose: random.Random) -> Named:
    return lossy_host_link(network.management, choose)[1], "loss"


def rail_findings(network: RailFabric, collector: Collector) -> set[Named]:
    """Describe the findings, with the true names of the traced switches and the hosts that they drain."""
    owners = {wire.target_address: wire.target for plane in network.planes for wire in plane.wires}
    found = set()
    for finding in collector.summary().findings:
        name, symptom = describe(finding_json(finding))
        for signal in NetworkSignals().update([replace(finding, clearing=False)], network.hosts):
            symptom += f", drains {signal.node}" if signal.kind == UPLINK_LOSS else ""
        found.add((finding.qualify(re.sub(r"switch-(\S+)", lambda match: owners[match[1]], name)), symptom))
    return found


def on_rails(trials: int) -> dict[str, float]:
    choose, collector = random.Random(SEED), Collector(reference="h0")
    with (
        rail_fabric(6, leaves=3) as network,
        probers(network, skews=random_skews(network.hosts, choose)) as running,
    ):

        def step() -> set[Named]:
            collector.ingest(running.exchange(collector.plans(network.hosts)))
            return rail_findings(network, collector)

        faults = {"rail": lossy_rail, "rail_leaf": failed_rail_leaf, "management": lossy_management}
        return run_trials(network, step, faults, choose, trials, "rails")


def cpu_share(network: Fabric | RailFabric) -> float:
    """Return the median prober's share of a core, once the paths have been traced."""
    collector, readings = Collector(), []
    with probers(network) as running:
        for _ in range(2):
            end_s = time.monotonic() + CPU_PHASE_S
            while time.monotonic() < end_s:
                collector.ingest(running.exchange(collector.plans(network.hosts)))
            readings.append((time.monotonic(), dict(running.reports)))
    (began_s, before), (ended_s, after) = readings
    return median(after[host].cpu_s - before[host].cpu_s for host in after) / (ended_s - began_s)


def rails_cpu() -> dict[str, float]:
    # Both run at the same time, because the machine's load changes the cost of a packet.
    with fabric(4, spines=1) as single, rail_fabric(4, rails=8) as rails, ThreadPoolExecutor() as pool:
        single_share, rails_share = pool.map(cpu_share, (single, rails))
    return {
        "one_network_cpu_share": single_share,
        "eight_rails_cpu_share": rails_share,
        "rails_cpu_ratio": rails_share / single_share,
    }


def main(options: Options) -> None:
    quick = options.quick
    figures = accuracy(2 if quick else 40) | false_alarms(1 if quick else 10) | speed(2 if quick else 10)
    try:
        figures |= on_fabric(1 if quick else 20)
        if not quick:
            figures |= on_rails(20) | rails_cpu()
    except NetworkUnavailableError as error:
        print(f"Skipped the trials on the fabric: {error}", file=sys.stderr)
    print(table(("figure", "value"), list(figures.items())))
    write_results(options, figures, {"localise": SEED}, ("numpy", "scipy"))


if __name__ == "__main__":
    start(main, __doc__)
