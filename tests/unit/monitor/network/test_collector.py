"""The collector, driven by simulated probers."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from keepstep.core.network.findings import Device, FabricLink
from keepstep.monitor.network.collector import Collector
from keepstep.monitor.network.documents import EMPTY, decode_summary, encode_summary, to_json
from keepstep.monitor.network.encoding import decode_plan, decode_report, encode_message
from keepstep.monitor.network.matrix import FLOOR_WINDOWS, Matrix, join_reports
from keepstep.monitor.network.paths.topology import read_topology
from keepstep.monitor.network.roster import MAX_MISSED_WINDOWS
from keepstep.monitor.network.windows import choose_window_s
from tests.support.ibnetdiscover import ibnetdiscover
from tests.support.net_reports import DELAY_NS, EXCESS_NS, SimulatedFleet, SimulatedRails

SENT = 160


@pytest.fixture
def fleet():
    return SimulatedFleet(6)


@pytest.fixture
def collector(fleet):
    collector = Collector(reference="h0")
    fleet.run(collector, 5)
    return collector


def step(fleet, collector, change, **problems):
    """Run one window in which `change` replaces h1's report, or drops it by returning None."""
    reports = fleet.exchange(collector.plans(fleet.hosts))
    reports["h1"] = [change(*reports["h1"])]
    collector.ingest({host: report for host, report in reports.items() if all(report)}, now=99.0, **problems)


def pairs(collector):
    return {(pair["source"], pair["target"]): pair for pair in collector.document("matrix")["pairs"]}


def host_row(collector, name):
    return next(row for row in collector.document("diagnosis")["hosts"] if row["host"] == name)


def with_inbound(report, **changes):
    return replace(report, inbound=tuple(replace(one, **changes) for one in report.inbound))


def test_documents_have_the_same_keys_before_and_after_measurements(collector):
    for name, empty in EMPTY.items():
        assert Collector().document(name) == empty
        assert collector.document(name).keys() == empty.keys()


def test_delays_are_on_corrected_clocks(collector):
    assert len(pairs(collector)) == 30
    for pair in pairs(collector).values():
        delays = [pair["min_ns"], pair["p50_ns"], pair["p99_ns"]]
        assert delays == pytest.approx([DELAY_NS + excess for excess in EXCESS_NS], abs=100)
        assert (pair["sent"], pair["loss"], pair["queueing_ns"]) == (SENT, 0, EXCESS_NS[1])


def test_plans_carry_the_drift_relative_to_each_peer(fleet, collector):
    expected = fleet.drift_ppb["h1"] - fleet.drift_ppb["h2"]
    assert collector.plans(fleet.hosts)["h1"][0].drift_ppb["h2"] == pytest.approx(expected, abs=20)


def test_standing_queue_counts_as_queueing_in_its_direction_only(fleet, collector):
    fleet.queue_ns["h1"] = 2_000_000
    fleet.run(collector, 2)
    assert pairs(collector)["h1", "h4"]["queueing_ns"] == pytest.approx(2_000_000, rel=0.03)
    assert pairs(collector)["h4", "h1"]["queueing_ns"] < 10_000


def test_lasting_delay_stops_counting_as_queueing(fleet, collector):
    reports = fleet.exchange(collector.plans(fleet.hosts))
    short = next(
        join_reports({host: report for host, (report,) in reports.items()}, collector.summary().clocks)
    )
    matrix = Matrix()
    matrix.update([short])
    cells = [matrix.update([replace(short, base_ns=10**6)])[0] for _ in range(2 * FLOOR_WINDOWS)]
    assert cells[FLOOR_WINDOWS].queueing_ns > 900_000
    assert cells[-1].queueing_ns == EXCESS_NS[1]


@pytest.mark.slow
def test_lossy_uplink_is_confirmed_in_the_second_window_and_clears(fleet, collector):
    fleet.lost["h1"] = 1
    fleet.run(collector)
    assert collector.document("diagnosis")["unconfirmed"] and not collector.summary().findings
    fleet.run(collector)
    summary = collector.summary()
    [finding] = summary.findings
    assert finding.component == FabricLink(Device("h1", "host"), *summary.switches["h1"])
    assert collector.document("diagnosis")["findings"][0]["component"]["source"] == "h1"
    assert (pairs(collector)["h1", "h0"]["loss"], pairs(collector)["h0", "h1"]["loss"]) == (0.1, 0)
    assert (summary.hosts["h0"].lost, summary.hosts["h1"].lost) == (32, 0)
    assert decode_summary(encode_summary(summary)) == summary
    fleet.lost.clear()
    fleet.run(collector, 2)
    assert not collector.summary().findings


def test_damaged_probes_count_only_as_far_as_probes_are_missing(fleet, collector):
    step(fleet, collector, lambda report: with_inbound(report, received=(9,) * 16, corrupt=(500,) * 16))
    pair = pairs(collector)["h0", "h1"]
    assert (pair["lost"], pair["corrupt"], pair["corruption"]) == (0, 16, 0.1)


def test_local_drops_are_not_loss(fleet, collector):
    for _ in range(3):
        step(fleet, collector, lambda one: replace(with_inbound(one, received=(1,) * 16), overflowed=True))
    assert pairs(collector)["h0", "h1"]["loss"] is None
    assert host_row(collector, "h1")["status"] == "overflowed"
    assert not collector.summary().findings


def test_stepped_clock_has_no_delays_but_keeps_its_counts(fleet, collector):
    step(fleet, collector, lambda report: replace(report, stepped=True, clock_steps=1))
    for pair in (pairs(collector)["h0", "h1"], pairs(collector)["h1", "h0"]):
        assert (pair["p50_ns"], pair["queueing_ns"], pair["sent"]) == (None, None, SENT)


@pytest.mark.parametrize(
    ("change", "problems", "status"),
    [
        (lambda report: None, {"failures": {"h1": "not connected"}}, "silent"),
        (lambda report: None, {"invalid": {"h1": "not JSON"}}, "invalid"),
        (lambda report: replace(report, endpoint=replace(report.endpoint, host="h2")), {}, "invalid"),
        (lambda report: replace(report, window=1), {}, "starting"),
        (lambda report: replace(report, collector=1), {}, "starting"),
    ],
)
def test_unusable_report_affects_only_its_host(fleet, collector, change, problems, status):
    for _ in range(2):
        step(fleet, collector, change, **problems)
    assert host_row(collector, "h1")["status"] == status
    assert len(pairs(collector)) == 20
    assert all("h1" not in ends and pair["loss"] == 0 for ends, pair in pairs(collector).items())
    assert not collector.summary().findings


@pytest.mark.slow
def test_extreme_values_in_one_report_do_not_stop_the_others(fleet, collector):
    chosen = random.Random(1)

    def extreme():
        return chosen.choice([0, -1, 1, 2**63 - 1, -(2**63), chosen.randrange(-(2**62), 2**62)])

    def corrupt(report):
        options = {
            "envelope": tuple((at_ns, extreme()) for at_ns in sorted({extreme() for _ in range(5)})),
            "line": (extreme(), extreme()),
            "excess_ns": (extreme(), extreme(), extreme()),
            **{
                key: tuple(extreme() for _ in range(16))
                for key in ("flow_min_ns", "flow_p50_ns", "flow_p90_ns")
            },
            **{
                key: tuple(chosen.choice([0, 5, 2**31 - 1]) for _ in range(16))
                for key in ("received", "corrupt", "idle_trials", "idle_lost")
            },
        }
        changes = dict(chosen.sample(sorted(options.items()), 3))
        return decode_report(encode_message(with_inbound(report, **changes)))

    for _ in range(15):
        step(fleet, collector, corrupt)
        for name in EMPTY:
            to_json(collector.document(name))
        assert pairs(collector)["h2", "h4"]["p50_ns"] == pytest.approx(DELAY_NS + EXCESS_NS[1], abs=1000)
    for (plan,) in collector.plans(fleet.hosts).values():
        decode_plan(encode_message(plan))


def test_silent_host_leaves_the_mesh_and_a_departed_one_the_documents(fleet, collector):
    for _ in range(MAX_MISSED_WINDOWS):
        assert host_row(collector, "h0")["peers"] == 5
        step(fleet, collector, lambda report: None)
    fleet.hosts.remove("h5")
    plans = collector.plans(fleet.hosts)
    assert [peer.host for peer in plans["h0"][0].peers] == ["h2", "h3", "h4"]
    assert not collector.summary().hosts["h1"].reporting
    assert "h5" not in collector.summary().hosts


def test_restarted_prober_is_measured_again_without_loss(fleet, collector):
    fleet.restart("h1")
    fleet.run(collector, 4)
    assert pairs(collector)["h1", "h0"]["p50_ns"] is not None
    assert not any(host.lost for host in collector.summary().hosts.values())


def test_hosts_that_cannot_reach_each_other_are_not_paired(fleet):
    fleet.endpoints["h1"] = replace(fleet.endpoints["h1"], address="127.0.0.1")
    collector = Collector()
    fleet.run(collector, 2)
    assert host_row(collector, "h1")["peers"] == 0
    assert "h1 on IPv4 loopback" in collector.warnings()[0]


def test_blocked_probes_give_a_warning(fleet, collector):
    fleet.lost["h1"] = 10
    fleet.run(collector)
    assert "no probes from h1 reach h0" in collector.warnings()[0]


def test_window_grows_with_the_fleet_and_on_a_slow_machine():
    assert [choose_window_s(hosts) for hosts in (2, 256, 1024)] == [2, 2, 7]
    assert Collector().plans(["h0"], busy_s=3.0)["h0"][0].window_s == 9
    fixed = Collector(window_s=1.0)
    assert fixed.plans(["h0"], busy_s=3.0)["h0"][0].window_s == 1
    assert "raise --net-window" in fixed.warnings()[0]


def test_user_timestamps_give_a_warning_that_delays_are_not_judged(fleet, collector):
    step(fleet, collector, lambda report: replace(report, timestamps="user"))
    assert "delay and congestion cannot be judged for h1," in collector.document("diagnosis")["warnings"][0]


def test_each_network_has_its_own_findings_and_topology(tmp_path):
    rails, file = SimulatedRails(3), tmp_path / "topology"
    file.write_text(
        ibnetdiscover({f"leaf-{rail}": [f"{host} {rail}" for host in rails.hosts] for rail in ("ib0", "ib1")})
    )
    rails.fleets["ib1"].lost["h1"] = rails.fleets["eth0"].lost["h0"] = 1
    rails.run(collector := Collector(read_topology(file)), 5)
    summary = collector.summary()
    assert [
        (found.network, found.component.source.name, found.used, found.switch_port)
        for found in summary.findings
    ] == [("eth0", "h0", False, ""), ("ib1", "h1", True, "leaf-ib1 port 2")]
    assert (summary.window_s, summary.hosts["h2"].lost, len(summary.clocks)) == (3, 64, 3)
    assert decode_summary(encode_summary(summary)) == summary and not collector.warnings()


def test_a_missing_rail_and_a_short_window_give_warnings():
    rails = SimulatedRails(3)
    rails.fleets["ib1"].hosts.remove("h2")
    rails.run(collector := Collector(window_s=1.0), 2)
    missing, short = collector.warnings()
    assert missing.startswith("ib1: not probed on h2") and short.endswith("raise --net-window to 3s")
