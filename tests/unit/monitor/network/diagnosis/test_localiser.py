"""Localisation on seeded simulations of a small fabric."""

from dataclasses import replace

import pytest

from keepstep.core.network.findings import Device, FabricLink
from keepstep.monitor.network.diagnosis.localiser import BLOCK_WINDOWS, Localiser
from keepstep.monitor.network.diagnosis.table import FORGET_WINDOWS, FlowTable
from tests.support.simulated_flows import Fault, SimulatedFabric, device, link

UPLINK, DOWNLINK, TRUNK = link("h0", "leaf0"), link("leaf0", "h0"), link("leaf1", "spine0")
TWO_BLOCKS = 2 * BLOCK_WINDOWS


class Monitor:
    def __init__(self, hosts=8, leaves=4, spines=2, *, quiet=2, seed=0, background=1e-4):
        self.fabric = SimulatedFabric(hosts, leaves, spines, seed=seed, background=background)
        self.localiser = Localiser()
        assert not self.ever({}, quiet)

    def step(self, faults, edit=lambda flow: flow):
        """Run a window. `edit` changes a flow, or returns None to leave it out."""
        return self.localiser.update(filter(None, map(edit, self.fabric.window(faults))))

    def ever(self, faults, windows, edit=lambda flow: flow):
        """Return what was confirmed in any of some windows."""
        return set().union(*(named(self.step(faults, edit)) for _ in range(windows)))


def named(findings):
    return {(finding.component, finding.symptom) for finding in findings}


def shifted(flow, ns):
    return flow._replace(min_ns=flow.min_ns + ns, p50_ns=flow.p50_ns + ns, p90_ns=flow.p90_ns + ns)


@pytest.mark.parametrize("component", [UPLINK, TRUNK, device("leaf2")], ids=repr)
@pytest.mark.parametrize(
    ("fault", "symptom", "value"),
    [
        (Fault(loss=0.03), "loss", 0.03),
        (Fault(loss=1), "loss", 1),
        (Fault(outage=0.3), "loss", 0.3),
        (Fault(corruption=0.03), "corruption", 0.03),
        (Fault(delay_ns=50_000), "delay", 50e-6),
        (Fault(busy=0.9), "congestion", 1e-3),
    ],
)
def test_fault_is_confirmed_in_two_windows_and_clears_after_repair(component, fault, symptom, value):
    monitor = Monitor()
    assert monitor.step({component: fault}) == []
    assert named(monitor.localiser.unconfirmed) == {(component, symptom)}
    [finding] = monitor.step({component: fault})
    assert (finding.component, finding.symptom, finding.windows) == (component, symptom, 2)
    assert finding.value == pytest.approx(value, rel=0.5)
    assert finding.alternatives == ()
    assert monitor.step({}) == [replace(finding, clearing=True)]
    assert monitor.step({}) == []


def test_evidence_counts_the_flows_that_cross_the_suspect():
    monitor = Monitor()
    flows = monitor.fabric.window({TRUNK: Fault(loss=0.05)})
    monitor.localiser.update(flows)
    [finding] = monitor.localiser.unconfirmed
    crossing = [flow for flow in flows if TRUNK in flow.path]
    assert (finding.flows, finding.bad_flows) == (len(crossing), sum(flow.idle_lost > 0 for flow in crossing))
    assert (finding.probes, finding.lost) == (sum(f.sent for f in crossing), sum(f.lost for f in crossing))
    assert set(finding.hosts) == {host for flow in crossing for host in flow[:2]}
    assert finding.score > 50


@pytest.mark.parametrize("loss", [0.05, 1])
@pytest.mark.parametrize("links", [(UPLINK, DOWNLINK), (UPLINK, TRUNK, link("spine0", "leaf3"))])
def test_several_links_are_not_mistaken_for_their_switch(links, loss):
    assert Monitor().ever(dict.fromkeys(links, Fault(loss=loss)), 3) == {(bad, "loss") for bad in links}


@pytest.mark.parametrize("loss", [0.05, 1])
def test_links_with_the_same_flows_are_alternatives(loss):
    monitor = Monitor(2, 1, 1)
    monitor.step({UPLINK: Fault(loss=loss)})
    [finding] = monitor.step({UPLINK: Fault(loss=loss)})
    assert {finding.component, *finding.alternatives} == {UPLINK, link("leaf0", "h1")}


@pytest.mark.slow
@pytest.mark.parametrize("quiet", [0, 2], ids=["from the start", "later"])
@pytest.mark.parametrize(
    "queue",
    [
        Fault(busy=0.3, drops=0.2),
        Fault(busy=0.5, drops=0.3, leak=0.05),
        Fault(busy=0.03, drops=0.8),
        Fault(busy=1, drops=0.3, queue_ns=200_000),
        Fault(busy=1, drops=0.05, delay_ns=80_000, queue_ns=2_000),
        Fault(busy=1, drops=0.97, delay_ns=5e6, queue_ns=2_000),
    ],
    ids=["bursts", "fills within a pair", "microbursts", "early drops", "standing", "overload"],
)
def test_drops_by_a_full_queue_are_congestion(queue, quiet):
    assert Monitor(quiet=quiet).ever({UPLINK: queue}, TWO_BLOCKS) == {(UPLINK, "congestion")}


def test_standing_queue_between_the_only_two_hosts_is_not_loss():
    queue = Fault(busy=1, drops=0.05, delay_ns=2e6, queue_ns=2_000)
    assert Monitor(2, 1, 1, quiet=0).ever({UPLINK: queue}, 3) == {(UPLINK, "congestion")}


def test_few_idle_losses_on_a_saturated_link_are_no_fault():
    def unlucky(flow):
        if UPLINK not in flow.path:
            return flow
        rare = int(flow.flow == 0 and flow.target in ("h1", "h2", "h3"))
        return flow._replace(lost=1, idle_trials=rare, idle_lost=rare)

    assert Monitor().ever({}, 3, unlucky) == {(UPLINK, "congestion")}


def test_short_outages_are_not_congestion():
    monitor = Monitor()
    noise = Fault(busy=0.001, leak=1)
    assert not monitor.ever({UPLINK: Fault(outage=0.015), device("leaf0"): noise}, 6)


def test_busy_and_faulty_link_is_found():
    found = Monitor().ever({UPLINK: Fault(loss=0.03, busy=0.6, drops=0.02)}, TWO_BLOCKS)
    assert found == {(UPLINK, "loss"), (UPLINK, "congestion")}


def test_fault_is_found_beside_a_full_queue():
    found = Monitor().ever({UPLINK: Fault(loss=0.03), TRUNK: Fault(busy=0.9, drops=0.1)}, 4)
    assert found == {(UPLINK, "loss"), (TRUNK, "congestion")}


def test_loss_without_delays_is_not_judged():
    untimed = lambda flow: flow._replace(min_ns=None, p50_ns=None, p90_ns=None)  # noqa: E731
    assert not Monitor().ever({UPLINK: Fault(busy=1, drops=0.9, delay_ns=1e6, queue_ns=0)}, 3, untimed)


@pytest.mark.slow
def test_weak_fault_is_found_over_blocks_and_clears():
    monitor = Monitor(background=1e-3, quiet=0)
    assert monitor.ever({UPLINK: Fault(loss=0.007)}, 3 * BLOCK_WINDOWS) == {(UPLINK, "loss")}
    monitor.ever({}, TWO_BLOCKS)
    assert monitor.localiser.confirmed == []


@pytest.mark.slow
def test_finding_near_the_threshold_does_not_flap():
    monitor = Monitor()
    monitor.ever({UPLINK: Fault(loss=0.03)}, 2)
    assert all(monitor.step({UPLINK: Fault(loss=0.006)}) for _ in range(20))


def test_single_bursts_of_loss_are_not_confirmed():
    monitor = Monitor()
    for window in range(3 * BLOCK_WINDOWS):
        assert monitor.step({} if window % 3 else {UPLINK: Fault(loss=0.1)}) == []


@pytest.mark.parametrize("background", [0, 1e-4, 1e-3])
def test_background_loss_is_learned(background):
    assert not Monitor(background=background).ever({}, 2 * TWO_BLOCKS)


def test_late_probes_of_a_loaded_host_are_no_finding():
    noise = Fault(busy=0.15, queue_ns=2e7, leak=1, delay_ns=5_000)
    assert not Monitor().ever({UPLINK: noise, DOWNLINK: noise}, TWO_BLOCKS)


def test_delays_from_user_timestamps_are_no_finding():
    assert not Monitor().ever({DOWNLINK: Fault(busy=0.9)}, 3, lambda f: f._replace(kernel_timestamps=False))


def test_clock_error_is_no_delay_and_leaves_the_baseline_intact():
    monitor = Monitor()
    assert not monitor.ever({}, 5, lambda f: shifted(f, 300_000 * ((f.target == "h0") - (f.source == "h0"))))
    assert not monitor.ever({}, 5)


def test_direction_of_a_delay_within_the_clock_bound_is_open():
    monitor = Monitor()
    monitor.ever({UPLINK: Fault(delay_ns=50_000)}, 2, lambda flow: flow._replace(bound_ns=80_000))
    assert [(f.component, f.alternatives) for f in monitor.localiser.confirmed] == [(UPLINK, (DOWNLINK,))]


def test_new_path_has_a_new_baseline():
    def detour(flow):
        if TRUNK not in flow.path:
            return flow
        return shifted(flow._replace(path=tuple(replace(hop, port="b") for hop in flow.path)), 60_000)

    assert not Monitor().ever({}, 3, detour)


def test_black_hole_that_cannot_be_traced_is_found_on_its_last_path():
    untraced = lambda flow: flow._replace(path=None) if UPLINK in flow.path else flow  # noqa: E731
    assert Monitor().ever({UPLINK: Fault(loss=1)}, 2, untraced) == {(UPLINK, "loss")}


def test_host_that_never_received_a_probe_is_not_blamed():
    assert not Monitor(quiet=0).ever({DOWNLINK: Fault(loss=1)}, TWO_BLOCKS)


def test_spine_link_that_never_worked_is_found():
    assert Monitor(quiet=0).ever({TRUNK: Fault(loss=1)}, 2) == {(TRUNK, "loss")}


@pytest.mark.parametrize("seed", range(3))
def test_dead_cable_in_a_bundle_is_not_blamed_on_hosts(seed):
    spines = Device("spines", "group")

    def bundled(flow):
        ends = [[spines if "spine" in end.name else end for end in (h.source, h.target)] for h in flow.path]
        return flow._replace(path=tuple(FabricLink(*pair) for pair in ends))

    monitor = Monitor(16, 4, 4, quiet=0, seed=seed)
    monitor.step({}, bundled)
    assert monitor.ever({TRUNK: Fault(loss=1)}, 3, bundled) == {(FabricLink(device("leaf1"), spines), "loss")}


def test_finding_expires_after_its_host_has_left():
    monitor = Monitor()
    assert monitor.ever({UPLINK: Fault(loss=0.05)}, 2)
    assert monitor.ever({}, TWO_BLOCKS, lambda f: None if "h0" in f[:2] else f) == {(UPLINK, "loss")}
    assert monitor.localiser.confirmed == []


def test_empty_windows_and_contradictory_counts_are_accepted():
    monitor = Monitor(quiet=0)
    assert not monitor.ever({}, BLOCK_WINDOWS, lambda _: None)
    assert not monitor.ever({}, 2, lambda flow: flow._replace(lost=-3, idle_trials=999, idle_lost=5))


def test_flows_that_ended_are_forgotten():
    table, flows = FlowTable(counters=1), SimulatedFabric(2, 1, 1).window()
    table.load(flows)
    for _ in range(2 * FORGET_WINDOWS):
        found = table.load(flows[-1:])
    assert table.routing.keys == [flows[-1][:3]]
    assert found.sent.tolist() == [flows[-1].sent]
