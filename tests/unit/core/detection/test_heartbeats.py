"""Heartbeat timeouts are reported for silent agents, and never because the controller was paused."""

from __future__ import annotations

import random
from dataclasses import dataclass

import pytest

from keepstep import clock
from keepstep.core.detection.heartbeats import HeartbeatMonitor, heartbeat_s, progress_s
from keepstep.core.events import HeartbeatMissed, HeartbeatResumed


@dataclass(frozen=True)
class Agent:
    last_seen_s: float
    heartbeat_s: float


def agents_heard(**last_s: float) -> dict[str, Agent]:
    return {node: Agent(last_seen_s=at, heartbeat_s=0.25) for node, at in last_s.items()}


def watch_until(watch: HeartbeatMonitor, end_s: float, start_s: float = 0.0, **last_s: float) -> list[object]:
    """Check ten times a second while no agent sends anything."""
    found: list[object] = []
    for tenth in range(int(start_s * 10), int(end_s * 10) + 1):
        found += watch.step(agents_heard(**last_s), tenth / 10)
    return found


def test_missed_and_resumed_heartbeats_are_reported() -> None:
    watch = HeartbeatMonitor()
    assert watch_until(watch, 1.0, a=0.0, b=0.9) == []
    (event,) = watch_until(watch, 1.5, 1.1, a=0.0, b=1.0)
    assert isinstance(event, HeartbeatMissed) and event.node == "a" and event.silent_s == pytest.approx(1.1)
    assert watch.step(agents_heard(a=1.55, b=1.5), 1.6) == [HeartbeatResumed(node="a")]
    assert watch.step(agents_heard(a=1.6, b=1.5), 1.7) == []


def test_missed_heartbeat_is_repeated_every_second() -> None:
    found = watch_until(HeartbeatMonitor(), 4.5, a=0.0)
    silences = [event.silent_s for event in found if isinstance(event, HeartbeatMissed)]
    assert silences == pytest.approx([1.1, 2.1, 3.1, 4.1], abs=0.11)


def test_the_counted_part_of_a_controller_pause_misses_no_heartbeat() -> None:
    watch = HeartbeatMonitor()
    assert watch.step(agents_heard(a=0.0), heartbeat_s(1)) == []
    assert watch.step(agents_heard(a=0.0), heartbeat_s(1) + clock.LARGEST_GAP_S) == []


def test_controller_pause_keeps_track_of_silent_agents() -> None:
    watch = HeartbeatMonitor()
    assert len(watch_until(watch, 1.5, a=0.0)) == 1
    assert watch.step(agents_heard(a=0.0), 1.5 + clock.LARGEST_GAP_S) == []
    assert watch.step(agents_heard(a=2.05), 2.1) == [HeartbeatResumed(node="a")]


def test_longer_heartbeat_interval_extends_the_timeout() -> None:
    watch = HeartbeatMonitor(timeout_s=1.0)
    connected_nodes = {"a": Agent(last_seen_s=0.0, heartbeat_s=1.0)}
    for tenth in range(41):
        assert watch.step(connected_nodes, tenth / 10) == []
    assert len(watch.step(connected_nodes, 4.1)) == 1


def test_an_agent_that_disconnects_is_forgotten() -> None:
    watch = HeartbeatMonitor()
    assert len(watch_until(watch, 1.5, a=0.0)) == 1
    assert watch.step({}, 1.6) == []
    assert watch.step(agents_heard(a=1.65), 1.7) == [], "a new connection is not a resumed heartbeat"


def test_intervals_grow_with_the_number_of_agents() -> None:
    assert [heartbeat_s(count) for count in (0, 1, 500, 1000, 2000, 4000)] == [
        0.25,
        0.25,
        0.25,
        0.5,
        1.0,
        2.0,
    ]
    assert [progress_s(count) for count in (0, 40, 200, 2000)] == [0.2, 0.2, 1.0, 10.0], "progress reports"


def test_invalid_timeout_is_rejected() -> None:
    for value in (0.0, -1.0, float("inf"), float("nan")):
        with pytest.raises(ValueError, match="heartbeat_timeout_s"):
            HeartbeatMonitor(value)


def test_sleeping_for_the_suggested_pause_detects_a_timeout_promptly() -> None:
    watch, now_s, checks = HeartbeatMonitor(), 0.0, 0
    found: list[object] = []
    while not found:
        found = [*watch.step(agents_heard(a=min(now_s, 2.9), b=now_s), now_s)]
        seen_s, now_s, checks = now_s, now_s + watch.pause_s(now_s) + 0.001, checks + 1
    assert found == [HeartbeatMissed(node="a", silent_s=pytest.approx(1.0, abs=0.01))]
    assert seen_s == pytest.approx(3.9, abs=0.3) and checks < 20


def test_skipping_early_checks_misses_no_event() -> None:
    rng, every_check, fewer_checks = random.Random(3), HeartbeatMonitor(), HeartbeatMonitor()
    last_s, found, left_out = {"a": 0.0, "b": 0.0}, [], 0
    for tenth in range(600):
        now_s = tenth / 10 + (tenth > 300) * 2.0  # includes one late check
        for node in last_s:
            if rng.random() < (0.1 if 100 < tenth < 200 else 0.5):
                last_s[node] = now_s
        if tenth == 400:
            last_s["c"] = now_s
        events = every_check.step(agents_heard(**last_s), now_s)
        early = fewer_checks.pause_s(now_s) > 0
        assert events == ([] if early else fewer_checks.step(agents_heard(**last_s), now_s))
        found += events
        left_out += early
    assert len(found) > 5 and left_out > 100
