"""The NTP-style baseline of the clock benchmark."""

from benchmarks.support.ntp_baseline import ntp_estimate


def test_estimate_uses_the_fastest_exchange_and_is_exact_despite_drift():
    def offset_ns(time_ns):
        return 5_000_000 + time_ns // 20_000

    forward, reverse = [], []
    for number in range(10):
        sent, arrived = number * 20_000_000, number * 20_000_000 + 8_000_000
        forward.append((sent, offset_ns(sent) + (3_000 if number == 6 else 90_000), 0))
        reverse.append((arrived + offset_ns(arrived) - 3_000, 3_000 - offset_ns(arrived), 0))
    at_ns, found_ns = ntp_estimate(forward, reverse)
    assert abs(at_ns - 120_000_000) <= 6_000_000
    assert found_ns == offset_ns(at_ns)
