"""The fleet monitor's metrics are bounded, and never present old data as current."""

from __future__ import annotations

import shutil
import subprocess
from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from keepstep.controller.net_metrics import MAX_SUSPECTS, RATIO_WINDOWS, NetMetrics
from keepstep.core.network.clocks import ClockEstimate
from keepstep.core.network.findings import Device, FabricLink, NetworkFinding
from keepstep.core.network.summary import HostSummary, Summary
from tests.support.needs import needs


def finding(host: str, symptom="loss", score: float = 50.0) -> NetworkFinding:
    link = FabricLink(Device(host, "host"), Device("leaf", "switch"))
    return NetworkFinding(component=link, symptom=symptom, value=0.02, score=score, flows=9, bad_flows=9, probes=99, lost=2)  # fmt: skip


def fleet(names: list[str]) -> Summary:
    """Return a summary in which every host is congested, and worse than the one before."""
    return Summary(
        window_s=2.0,
        measured_at=1.0,
        findings=tuple(finding(name, "congestion") for name in names),
        clocks={name: ClockEstimate(0, -1000 * n, float(n), 500) for n, name in enumerate(names)},
        hosts={
            name: HostSummary(
                reporting=True, p50_s=n, p99_s=n, queueing_s=n, sent=5000, lost=n, rejected={f"reason{n}": 1}
            )
            for n, name in enumerate(names)
        },
    )


def scrape(metrics: NetMetrics) -> dict[tuple[str, ...], float]:
    """Return each value by its name without the prefix, followed by its label values."""
    samples = [
        one for family in text_string_to_metric_families(metrics.text().decode()) for one in family.samples
    ]
    found = {(one.name.removeprefix("keepstep_net_"), *one.labels.values()): one.value for one in samples}
    assert len(found) == len(samples), "duplicate series"
    return found


def test_series_are_bounded_at_1024_hosts_and_keep_the_worst() -> None:
    summary, metrics = fleet([f"n{n}" for n in range(1024)]), NetMetrics(lambda: 0.0)
    metrics.update(replace(summary, findings=(*summary.findings, finding("n7", score=1.0))))
    series = scrape(metrics)
    assert len(series) <= 350
    assert sum(key[0] == "suspect" for key in series) == MAX_SUSPECTS
    assert series["suspect", "link n7 -> leaf", "loss"] == 1
    assert series["suspects", "congestion"] == series["hosts", "reporting"] == 1024
    assert series["delay_p99_seconds", "n1023"] == 1023
    assert series["loss_ratio", "n1023"] == 1023 / 5000
    assert series["clock_offset_seconds", "n1023"] == pytest.approx(-1.023e-3)
    assert series["clock_bound_seconds", "n1023"] == 5e-7
    assert sum(value for key, value in series.items() if key[0] == "rejected_packets_total") == 1024


def test_missing_or_stale_measurements_are_not_exported_as_zero_suspects() -> None:
    now = [0.0]
    metrics = NetMetrics(lambda: now[0])
    assert {key[0] for key in scrape(metrics)} == {"data_age_seconds", "hosts"}
    metrics.update(fleet(["a", "b"]))
    assert scrape(metrics)["suspects", "loss"] == 0
    now[0] = 60.0
    metrics.update(fleet(["a", "b"]))  # a further window without measurements
    series = scrape(metrics)
    assert series["data_age_seconds",] == 60
    assert {key[0] for key in series} == {
        "data_age_seconds",
        "hosts",
        "probes_total",
        "rejected_packets_total",
    }


def test_loss_ratio_forgets_old_windows() -> None:
    metrics = NetMetrics(lambda: 0.0)
    for window in range(1, RATIO_WINDOWS + 2):
        host = HostSummary(reporting=True, sent=100 * window, lost=50)
        metrics.update(Summary(measured_at=float(window), hosts={"a": host}))
        assert scrape(metrics)["loss_ratio", "a"] == (0.5 / window if window <= RATIO_WINDOWS else 0)


def test_counters_survive_restarts_and_departures() -> None:
    metrics = NetMetrics(lambda: 0.0)
    for hosts in (
        {"a": HostSummary(reporting=True, sent=10, lost=4, rejected={"replayed": 5})},
        {"a": HostSummary(reporting=False, sent=10, lost=4)},
        {},  # the analysis restarts
        {"a": HostSummary(reporting=True, sent=20, lost=5, rejected={"replayed": 6})},
        {"a": HostSummary(reporting=True, sent=20, lost=5, rejected={"replayed": 2})},  # the prober restarts
        {"b": HostSummary(reporting=True)},
    ):
        metrics.update(Summary(hosts=hosts))
    series = scrape(metrics)
    assert (series["probes_total", "lost"], series["probes_total", "received"]) == (9, 21)
    assert series["rejected_packets_total", "replayed"] == 8


@needs("prometheus", shutil.which("promtool"), "needs Prometheus (as root: apt-get install prometheus)")
def test_promtool_accepts_metrics_with_unusual_host_names() -> None:
    metrics = NetMetrics()
    metrics.update(fleet(['a"} 1\nfake{x="', "b\\", "\x1b[2J", "\udc80", "节点"]))
    done = subprocess.run(
        ["promtool", "check", "metrics"], input=metrics.text(), capture_output=True, timeout=60
    )
    assert done.returncode == 0, done.stdout + done.stderr
