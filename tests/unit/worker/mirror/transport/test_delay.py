"""The delay of steps that wait for a mirror."""

from dataclasses import replace

import pytest

from keepstep.worker.mirror.transport.delay import DelayMeter, MirrorDelay, MirrorTraffic


def results(waits_s: list[float], *, rest_s: float = 1.0, round_trip_s: float = 0.001) -> list[MirrorDelay]:
    """Return the meter's result after each step. An entry takes 0.5 s."""
    meter = DelayMeter()
    traffic = MirrorTraffic()
    now_s = 0.0
    found = []
    for wait_s in waits_s:
        now_s += rest_s + wait_s
        traffic.add_request(1000, 0.5)
        traffic.add_request(0, round_trip_s)
        traffic.sending_s += 0.5
        meter.add_step(now_s, wait_s, replace(traffic))
        found.append(meter.result)
    return found


@pytest.mark.parametrize(
    ("waits_s", "percent"),
    [
        ([0.04] * 40, 0),
        ([0.06] * 40, 6),
        ([9.0] + [3.2] * 24, 320),
        ([0.0, 0.0, 0.0, 0.0, 0.0, 1.2] * 7, 20),  # one large base
        ([9.0, 9.0, *[0.0] * 20, 3.0, *[0.0] * 20], 0),  # a first snapshot and a short outage
        ([0.1] * 25 + [0.15] * 24, 10),
        ([0.1] * 25 + [0.5] * 24, 50),
        ([0.5] * 25 + [0.0] * 6, 0),
    ],
)
def test_only_a_lasting_delay_above_five_percent_is_reported(waits_s: list[float], percent: int) -> None:
    last = results(waits_s)[-1]
    assert (last.delay_percent, last.bytes_per_s) == (percent, 2000 if percent else 0)
    assert last.network == ("slow" if percent else "")


@pytest.mark.parametrize(("rest_s", "wait_s", "steps"), [(8.0, 20.0, 12), (0.02, 0.08, 100)])
def test_a_congestion_of_twelve_steps_or_ten_seconds_never_counts(
    rest_s: float, wait_s: float, steps: int
) -> None:
    for start in range(0, 300, 23):
        found = results([0.0] * start + [wait_s] * steps + [0.0] * 300, rest_s=rest_s)
        assert all(result.network != "slow" for result in found)


@pytest.mark.parametrize(("wait_s", "round_trip_s"), [(0.005, 0.001), (0.8, 0.3)])
def test_latency_is_not_blamed_on_the_network(wait_s: float, round_trip_s: float) -> None:
    found = results([wait_s] * 1000, rest_s=0.02, round_trip_s=round_trip_s)
    assert found[-1].delay_percent
    assert not any(result.network for result in found)


def test_a_varying_delay_is_reported_only_twice() -> None:
    changes = dict.fromkeys(results([1 + step % 17 / 17 for step in range(1000)]))
    assert [result.network for result in changes] == ["", "slow_at_first", "slow"]


def test_missed_deadlines_add_up_across_nodes() -> None:
    meter = DelayMeter()
    for _ in range(4):
        assert meter.result.network != "slow"
        meter.change_node(keeps_windows=True)
        meter.add_timeout(10.0, 9.0, MirrorTraffic())
    assert (meter.result.network, meter.result.delay_percent) == ("slow", 900)
