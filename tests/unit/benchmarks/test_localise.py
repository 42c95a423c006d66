"""The baseline and the scoring of the localisation benchmark."""

from benchmarks.localise import PATIENCE_WINDOWS, precision_recall, trial
from benchmarks.support.voting import ranking
from tests.support.simulated_flows import Fault, SimulatedFabric, link


class Healable:
    healed = False

    def heal(self):
        self.healed = True


def test_voting_finds_each_lossy_link_once():
    faults = {link("h0", "leaf0"): Fault(loss=0.05), link("leaf2", "h5"): Fault(loss=0.02)}
    ranked = ranking(SimulatedFabric(8, 4, 2).window(faults))
    assert [blamed for blamed, _, _ in ranked] == list(faults)


def test_window_has_the_requested_probes():
    assert sum(flow.sent for flow in SimulatedFabric(8, 4, 2).window(probes=10_000)) == 10_000


def test_precision_and_recall_count_components_over_all_trials():
    assert precision_recall([("ab", "a"), ("cd", "cx"), ("e", "y")]) == (0.5, 0.4)


def test_trial_reports_a_wrong_finding_during_the_repair():
    right, wrong, network = ("s0", "loss"), ("s1", "loss"), Healable()
    windows = iter([set(), {right}, {right, wrong}, set()])
    assert trial(network, windows.__next__, right) == (2, True, {wrong})
    assert network.healed


def test_trial_gives_up():
    windows = iter([set()] * (PATIENCE_WINDOWS + 1))
    assert trial(Healable(), windows.__next__, ("s0", "loss")) == (None, True, set())
