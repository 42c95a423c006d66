"""Extrapolating a clock estimate."""

from keepstep.core.network.clocks import ClockEstimate

AT_NS = 1_800_000_000_000_000_001
ESTIMATE = ClockEstimate(AT_NS, 10**17 + 1, 30_000.0, 500, 2_000.0)


def test_offset_follows_the_drift_to_the_nanosecond():
    assert ESTIMATE.offset_at(AT_NS + 10**9) == 10**17 + 30_001


def test_bound_grows_in_both_directions():
    assert [ESTIMATE.bound_at(AT_NS + seconds * 10**9) for seconds in (-2, 0, 2)] == [4_500, 500, 4_500]


def test_to_reference_inverts_the_offset():
    reference_ns = AT_NS + 3_600 * 10**9 + 7
    assert ESTIMATE.to_reference(reference_ns + ESTIMATE.offset_at(reference_ns)) == reference_ns
