"""Clock estimates against the known clocks of a simulated fleet."""

from dataclasses import replace

import numpy as np
import pytest

from keepstep.monitor.network.clocks import queueing
from keepstep.monitor.network.clocks.tracker import HOLD_WINDOWS, ClockTracker
from keepstep.monitor.network.roster import choose_peers
from tests.support.simulated_clocks import PATH_DELAY_NS, WINDOW_NS, Fleet

HOUR_NS = 3_600 * 10**9


def run(tracker, fleet, windows=1, peers=None):
    """Check the bounds in every window, and return the largest error."""
    worst_ns = 0
    for _ in range(windows):
        tracker.update(fleet.reports(peers))
        worst_ns = max(worst_ns, largest_error(tracker, fleet))
    return worst_ns


def largest_error(tracker, fleet, later_ns=0):
    errors = [0]
    for host, estimate in tracker.estimates().items():
        errors.append(abs(fleet.error_ns(host, tracker.reference, estimate, later_ns)))
        assert errors[-1] <= estimate.bound_at(estimate.at_ns + later_ns) + 1, host
    return max(errors)


def started(size=6, windows=3, **options):
    tracker, fleet = ClockTracker("h0"), Fleet(size, seed=size, **options)
    run(tracker, fleet, windows)
    return tracker, fleet


def queue_on(fleet, delayed, standing_ns=1e6, jitter_ns=2e5):
    fleet.queue = lambda source, target, times: (
        standing_ns + fleet.random.uniform(0, jitter_ns, len(times)) if delayed(source, target) else 0.0
    )


@pytest.mark.slow
def test_256_hosts_converge_in_one_window():
    tracker, fleet = ClockTracker("h0"), Fleet(256, seed=1, wander_ns=2_000, probes=30)
    assert run(tracker, fleet, 2) < 300
    assert len(tracker.estimates()) == 256
    assert largest_error(tracker, fleet, 5 * 10**9) < 2_000
    assert max(estimate.bound_ns for estimate in tracker.estimates().values()) < 6 * PATH_DELAY_NS


@pytest.mark.parametrize("offset_ns", [5 * HOUR_NS, 50 * 8_766 * HOUR_NS])
def test_large_offsets_cost_no_precision(offset_ns):
    assert run(ClockTracker("h3"), Fleet(12, seed=2, offset_ns=offset_ns), 3) < 80


def test_successive_windows_refine_the_drift():
    tracker, fleet = started(9)
    assert largest_error(tracker, fleet, 10 * 10**9) < 250


def test_one_window_with_a_poor_slope_does_not_change_the_drift():
    tracker, fleet = started(2)
    middle_ns = (fleet.window + 0.5) * WINDOW_NS
    tilt = {"h0": 2e-6, "h1": -2e-6}
    fleet.queue = lambda source, target, times: tilt[source] * (times - middle_ns)
    run(tracker, fleet)
    assert largest_error(tracker, fleet, 5 * 10**9) < 1_000


def test_bound_covers_constant_asymmetry():
    tracker, fleet = ClockTracker("h0"), Fleet(2, seed=3)
    queue_on(fleet, lambda source, target: source == "h1", 80_000, 0)
    assert run(tracker, fleet, 3) == pytest.approx(40_000, abs=200)


@pytest.mark.parametrize("standing_ns", [1e6, -1e6], ids=["queue", "wrong timestamps"])
def test_mesh_outvotes_a_pair_that_is_off_from_the_start(standing_ns):
    tracker, fleet = ClockTracker("h0"), Fleet(6, seed=4)
    queue_on(fleet, lambda *pair: pair == ("h0", "h1"), standing_ns)
    assert run(tracker, fleet, 4) < 300


def test_mesh_outvotes_a_shifted_pair_with_a_normal_round_trip():
    tracker, fleet = ClockTracker("h0"), Fleet(6, seed=4)
    fleet.queue = lambda source, target, times: {("h0", "h1"): 1e6, ("h1", "h0"): -1e6}.get(
        (source, target), 0
    )
    assert run(tracker, fleet, 4) < 300


@pytest.mark.slow
@pytest.mark.parametrize("jitter_ns", [0, 2e5])
@pytest.mark.parametrize(("size", "host", "end"), [(2, "h1", 0), (6, "h0", 0), (6, "h2", 0), (6, "h2", 1)])
def test_host_queued_in_one_direction_is_tracked_through_the_other(size, host, end, jitter_ns):
    tracker, fleet = started(size, wander_ns=2_000)
    queue_on(fleet, lambda *pair: pair[end] == host, jitter_ns=jitter_ns)
    assert run(tracker, fleet, 12) < 300
    queue_on(fleet, lambda *pair: False)
    assert run(tracker, fleet, 2) < 300


@pytest.mark.slow
@pytest.mark.parametrize("free_part", [(0.0, 0.05), (0.0, 0.3), (0.95, 1.0)])
@pytest.mark.parametrize("end", [0, 1])
def test_queue_that_starts_or_ends_within_a_window_does_not_tilt_the_line(end, free_part):
    def queue(source, target, times):
        part = times % WINDOW_NS / WINDOW_NS
        return 1e6 * ((source, target)[end] == "h1") * ((part < free_part[0]) | (part > free_part[1]))

    tracker, fleet = started(2)
    fleet.queue = queue
    assert run(tracker, fleet, 20) < 500


@pytest.mark.slow
def test_host_queued_from_the_start_has_a_wide_bound_until_the_queue_drains():
    tracker, fleet = ClockTracker("h0"), Fleet(6, seed=5)
    queue_on(fleet, lambda source, target: source == "h2")
    run(tracker, fleet, 10)
    assert [host for host, estimate in tracker.estimates().items() if estimate.bound_ns > 20_000] == ["h2"]
    queue_on(fleet, lambda *pair: False)
    assert run(tracker, fleet, 3) < 300
    assert tracker.estimates()["h2"].bound_ns < 20_000


@pytest.mark.slow
def test_host_queued_in_both_directions_keeps_its_course():
    tracker, fleet = started()
    fleet.queue = lambda source, target, times: 1e6 * (source == "h2") + 4e5 * (target == "h2")
    assert run(tracker, fleet, 10) < 2_000


def test_lasting_delay_in_both_directions_becomes_the_new_normal(monkeypatch):
    monkeypatch.setattr(queueing, "FLOOR_LIFETIME_WINDOWS", 3)
    tracker, fleet = started(2)
    queue_on(fleet, lambda *pair: True, jitter_ns=0)
    fleet.clocks["h1"].slew_ppm, fleet.clocks["h1"].slew_from_ns = 5, fleet.window * WINDOW_NS
    assert run(tracker, fleet, 4) > 10_000
    assert run(tracker, fleet) < 300


@pytest.mark.slow
def test_free_direction_is_remembered_across_a_step():
    tracker, fleet = started()
    queue_on(fleet, lambda source, target: source == "h2")
    run(tracker, fleet)
    fleet.clocks["h2"].offset_ns += HOUR_NS
    fleet.steps["h2"] += 1
    assert run(tracker, fleet, 3) < 300
    assert "h2" in tracker.estimates()


@pytest.mark.slow
@pytest.mark.parametrize("host", ["h0", "h2"])
@pytest.mark.parametrize("slew_ppm", [-20, 500, -83_333])
@pytest.mark.parametrize("fraction", [0.1, 0.5])
def test_bound_holds_when_a_slew_starts_and_accuracy_returns(host, slew_ppm, fraction):
    tracker, fleet = started(4)
    fleet.clocks[host].slew_ppm = slew_ppm
    fleet.clocks[host].slew_from_ns = int((fleet.window + fraction) * WINDOW_NS)
    run(tracker, fleet)
    assert run(tracker, fleet, 2) < 500
    assert largest_error(tracker, fleet, 5 * 10**9) < 2_000


@pytest.mark.parametrize(("host", "left"), [("h2", 5), ("h0", 0)])
def test_step_drops_the_estimates_that_it_invalidates(host, left):
    tracker, fleet = started()
    # The prober counts the step one report before the window that contains it.
    fleet.steps[host] += 1
    tracker.update(fleet.reports())
    assert len(tracker.estimates()) == left and host not in tracker.estimates()
    reports = fleet.reports()
    tracker.update(reports | {host: replace(reports[host], stepped=True)})
    assert len(tracker.estimates()) == left
    fleet.clocks[host].offset_ns -= HOUR_NS
    assert run(tracker, fleet) < 300
    assert tracker.reference == "h0" and len(tracker.estimates()) == 6


def test_restarted_host_is_measured_again():
    tracker, fleet = started()
    reports = fleet.reports()
    fleet.incarnations["h2"] += 1
    fleet.clocks["h2"].offset_ns += HOUR_NS
    # Its peers still report the probes of the old incarnation.
    tracker.update(reports | {"h2": replace(fleet.reports()["h2"], window=reports["h2"].window)})
    assert "h2" not in tracker.estimates()
    assert run(tracker, fleet) < 300 and "h2" in tracker.estimates()


def test_hosts_join_and_leave():
    tracker, fleet = ClockTracker(None), Fleet(12, seed=6)
    hosts = list(fleet.clocks)
    run(tracker, fleet, peers=choose_peers(hosts[:-1]))
    assert tracker.reference == "h0"
    remaining = [host for host in hosts if host != "h5"]
    assert run(tracker, fleet, HOLD_WINDOWS + 1, choose_peers(remaining)) < 300
    assert set(tracker.estimates()) == set(remaining)


def test_reference_is_replaced_while_it_is_gone():
    tracker, fleet = started()
    others = choose_peers(set(fleet.clocks) - {"h0"})
    run(tracker, fleet, HOLD_WINDOWS, others)
    assert tracker.reference == "h0" and len(tracker.estimates()) == 6
    assert run(tracker, fleet, 1, others) < 300
    assert tracker.reference == "h1" and set(tracker.estimates()) == set(others)
    assert run(tracker, fleet) < 300
    assert tracker.reference == "h0" and len(tracker.estimates()) == 6


def test_hosts_without_a_two_way_path_to_the_reference_have_no_estimate():
    tracker, fleet = ClockTracker("h0"), Fleet(6, seed=7)
    peers = {"h0": ["h1", "h5"], "h1": ["h0"], "h5": []} | dict(choose_peers(["h2", "h3", "h4"]))
    assert run(tracker, fleet, 2, peers) < 300
    assert set(tracker.estimates()) == {"h0", "h1"}


def test_estimates_expire_without_reports():
    tracker, _ = started()
    for _ in range(HOLD_WINDOWS + 1):
        tracker.update({})
    assert tracker.estimates() == {}


def test_report_of_another_window_is_ignored():
    tracker, fleet = ClockTracker("h0"), Fleet(4, seed=8)
    reports = fleet.reports()
    tracker.update(reports | {"h2": replace(reports["h2"], window=7)})
    assert set(tracker.estimates()) == {"h0", "h1", "h3"}


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
def test_nonsensical_envelopes_do_not_disturb_other_hosts():
    tracker, fleet = started()
    random = np.random.default_rng(9)

    def spoil(inbound):
        scale = 10 ** int(random.integers(3, 19))
        envelope = [
            (sent, transit + int(random.integers(-scale, scale))) for sent, transit in inbound.envelope
        ]
        return replace(inbound, envelope=tuple(envelope[: random.integers(0, 12)]))

    for _ in range(15):
        reports = fleet.reports()
        tracker.update(
            reports | {"h2": replace(reports["h2"], inbound=tuple(map(spoil, reports["h2"].inbound)))}
        )
        for host in set(fleet.clocks) - {"h2"}:
            assert abs(fleet.error_ns(host, "h0", tracker.estimates()[host])) < 300
