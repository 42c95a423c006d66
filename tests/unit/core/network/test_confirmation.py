"""Confirming and clearing findings."""

from dataclasses import replace

from keepstep.core.network.confirmation import EXPIRE_WINDOWS, FindingTracker, identity
from keepstep.core.network.findings import Device, NetworkFinding


def finding(symptom="loss", name="spine0"):
    return NetworkFinding(
        component=Device(name, "switch"),
        symptom=symptom,
        value=0.02,
        score=50,
        flows=9,
        bad_flows=5,
        probes=900,
        lost=18,
    )


def confirmed():
    confirmation = FindingTracker()
    assert confirmation.update([finding(), finding()]) == []
    assert confirmation.unconfirmed == [finding()]
    assert [found.windows for found in confirmation.update([finding()])] == [2]
    assert confirmation.unconfirmed == []
    return confirmation


def test_windows_must_be_consecutive_and_agree():
    confirmation = FindingTracker()
    for window in (
        [finding()],
        [],
        [finding()],
        [finding("congestion")],
        [finding()],
        [finding(name="spine1")],
    ):
        assert confirmation.update(window, undecided={identity(finding())}) == []


def test_finding_clears_after_two_clean_windows():
    confirmation = confirmed()
    assert [bool(confirmation.update(w)) for w in ([], [finding()], [], [])] == [True, True, True, False]
    assert confirmation.update([finding()]) == []


def test_fault_may_alternate_between_loss_and_corruption():
    assert [found.symptom for found in confirmed().update([finding("corruption")])] == ["corruption"]


def test_undecided_windows_hold_a_finding_until_it_expires():
    confirmation = confirmed()
    held = [bool(confirmation.update([], {identity(finding())})) for _ in range(EXPIRE_WINDOWS)]
    assert held == [True] * (EXPIRE_WINDOWS - 1) + [False]


def test_a_weaker_window_does_not_bring_back_an_alternative():
    a, b, c = (Device(name, "switch") for name in "abc")
    confirmation = FindingTracker()
    for alternatives in ((a, b), (b, c), (a, b, c)):
        found = confirmation.update([replace(finding(), alternatives=alternatives)])
    assert [one.alternatives for one in found] == [(b,)]
