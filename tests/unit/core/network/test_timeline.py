"""The clock history, compared with simulated clocks whose true time is known."""

from __future__ import annotations

import json
import math
import random
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from keepstep.core.network import timeline
from keepstep.core.network.clocks import ClockEstimate
from keepstep.core.network.timeline import ClockHistory, Timeline

EPOCH_NS = 1_790_000_000 * 10**9
Offset = Callable[[float], float]  # seconds by true seconds


def ns(seconds: float) -> int:
    return round(seconds * 1e9)


def measure(history: ClockHistory, times_s: Iterable[float], reference: str = "a", **clocks: Offset) -> None:
    for at_s in times_s:

        def offset_s(host: str, at_s: float) -> float:
            return clocks[host](at_s) - clocks[reference](at_s)

        estimates = {
            host: ClockEstimate(
                EPOCH_NS + ns(at_s + clocks[reference](at_s)),
                ns(offset_s(host, at_s)),
                (offset_s(host, at_s + 0.1) - offset_s(host, at_s)) * 1e10,
                5000,
            )
            for host in clocks
        }
        history.add(reference, estimates, at_s)


def exact(at_s: float) -> float:
    return 0.0


def corrected_s(found: Timeline, host: str, shown_s: float, after_s: float = -1e6) -> tuple[float, float]:
    result = found.correct(host, EPOCH_NS + ns(shown_s), EPOCH_NS + ns(after_s))
    assert result is not None
    return (result.ns - EPOCH_NS) / 1e9, result.error_ns / 1e9


@pytest.mark.parametrize(("limit", "tolerance_s"), [(1024, 30e-6), (32, 0.02)])
def test_wandering_clock_stays_within_the_stated_error(
    monkeypatch: pytest.MonkeyPatch, limit: int, tolerance_s: float
) -> None:
    def wandering(at_s: float) -> float:
        return 3.0 + 30e-6 * at_s + 0.01 * math.sin(at_s / 2000)

    monkeypatch.setattr(timeline, "MAX_HOST_POINTS", limit)
    history = ClockHistory()
    measure(history, range(0, 40_000, 10), a=exact, b=wandering)
    assert len(history.points["a"]) == 2 and len(history.points["b"]) <= min(limit, 200)
    found = Timeline(ClockHistory.from_json(json.loads(json.dumps(history.to_json()))))
    generator = random.Random(1)
    for true_s in (generator.uniform(0, 39_990) for _ in range(500)):
        time_s, error_s = corrected_s(found, "b", true_s + wandering(true_s))
        assert abs(time_s - true_s) <= min(error_s, tolerance_s)


@pytest.mark.parametrize("step_s", [3600.0, 20.0, 0.9, 0.05, -0.05, -0.9, -20.0, -3600.0])
def test_error_is_honest_around_a_step_and_small_elsewhere(step_s: float) -> None:
    def stepping(at_s: float) -> float:
        return 1.0 + step_s * (at_s >= 103)

    history = ClockHistory()
    measure(history, [*range(0, 101, 2), *range(106, 200, 2)], a=exact, b=stepping)
    found, previous_s = Timeline(history), -1.0
    for true_s in (tenth / 10 for tenth in range(2000)):
        previous_s, error_s = corrected_s(found, "b", true_s + stepping(true_s), previous_s - 0.001)
        assert abs(previous_s - true_s) <= error_s
        assert 100 <= true_s <= 106 or previous_s == pytest.approx(true_s, abs=1e-6)


def test_step_of_the_reference_moves_all_hosts_together() -> None:
    history = ClockHistory()
    times_s = [*range(0, 101, 2), *range(106, 200, 2)]
    measure(history, times_s, a=lambda at_s: -500.0 * (at_s >= 103), b=lambda at_s: 7.0)
    assert corrected_s(Timeline(history), "b", 57)[0] == 50
    assert corrected_s(Timeline(history), "b", 157)[0] == -350


def test_new_reference_keeps_the_order_with_a_dead_host() -> None:
    history = ClockHistory()
    clocks: dict[str, Offset] = {"b": lambda at_s: -60.0, "c": lambda at_s: 5.0}
    measure(history, range(0, 100, 2), a=exact, **clocks)
    measure(history, range(110, 200, 2), "b", **clocks)
    found = Timeline(history)
    assert found.reference == "b"
    shown = [("a", 99), ("c", 55), ("c", 155), ("b", 90)]
    assert [corrected_s(found, *one)[0] for one in shown] == [39, -10, 90, 90]


def test_unmeasured_times_are_extrapolated_with_a_growing_error() -> None:
    history = ClockHistory()
    measure(history, range(0, 11, 2), a=exact, b=lambda at_s: 50e-6 * at_s)
    found = Timeline(history)
    assert corrected_s(found, "b", 30 * (1 + 50e-6))[0] == pytest.approx(30, abs=1e-6)
    time_s, error_s = corrected_s(found, "b", 10_000 * (1 + 50e-6))
    assert 0.4 < time_s - 10_000 < error_s
    assert found.correct("unknown", EPOCH_NS) is None


def test_history_is_bounded_under_constant_steps_and_new_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeline, "MAX_POINTS", 64)
    monkeypatch.setattr(timeline, "MAX_HOSTS", 4)
    history = ClockHistory()
    for at_s in range(0, 200, 2):
        measure(history, [at_s], "a", a=exact, b=lambda at_s: at_s // 2 % 2 * 9.0, **{f"n{at_s}": exact})
    assert {host: len(found) for host, found in history.points.items()} == {
        "a": 2,
        "b": 16,
        "n196": 1,
        "n198": 1,
    }


@pytest.mark.parametrize(
    "hosts", [None, {"a": []}, {"a": [[1]]}, {"a": [[1, "2", 3, 4]]}, {"a": [[1, 0, 0, 0], [1, 0, 0, 0]]}]
)
def test_malformed_history_is_rejected(hosts: Any) -> None:
    with pytest.raises(ValueError, match="points"):
        ClockHistory.from_json({"reference": "a", "hosts": hosts})
