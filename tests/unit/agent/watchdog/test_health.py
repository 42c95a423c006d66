"""In a large fleet, changed health readings are sent immediately and unchanged ones periodically."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.agent.watchdog import health
from keepstep.agent.watchdog.health import REPEATED_ONCE_IN, News
from keepstep.core.events import HealthSeen, SignalSeen
from keepstep.core.policy.explain import judged_above
from keepstep.core.policy.rules import Act, Policy, Rule

FINE = SignalSeen(
    node="n",
    source="nvml",
    kind="temperature",
    severity="info",
    device="gpu0",
    slot=0,
    value=60.0,
    limit=90.0,
)


class Fleet:
    """One agent's health filter with a manual clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, progress_s: float) -> None:
        self.now_s = 1000.0
        monkeypatch.setattr(health.time, "monotonic", lambda: self.now_s)
        monkeypatch.setattr(health.random, "random", lambda: 0.0)
        self.told: list[SignalSeen] = []
        self.news = News(lambda seen: self.told.extend(seen.signals))
        self.news.keep_pace(progress_s)

    def tells(self, **changes: Any) -> bool:
        self.told.clear()
        self.news.pass_on(HealthSeen(node="n", signals=(replace(FINE, **changes),)))
        return bool(self.told)


def test_small_fleet_sends_every_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = Fleet(monkeypatch, progress_s=0.25)
    assert all(fleet.tells() for _ in range(3))


def test_large_fleet_sends_changes_immediately_and_repeats_periodically(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fleet = Fleet(monkeypatch, progress_s=5.0)
    assert fleet.tells() and not fleet.tells() and not fleet.tells(value=63.0)
    assert fleet.tells(value=70.0) and not fleet.tells(value=70.0)
    assert fleet.tells(severity="warn", value=91.0) and fleet.tells(severity="warn", value=91.0)
    assert fleet.tells(value=80.0), "a return to normal is a change"
    assert not fleet.tells(value=80.0)
    assert fleet.tells(device="gpu1")
    fleet.now_s += REPEATED_ONCE_IN * 5.0
    assert fleet.tells(value=80.0) and not fleet.tells(value=80.0)


def test_events_and_counter_increases_are_always_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = Fleet(monkeypatch, progress_s=5.0)
    assert all(fleet.tells(kind="xid", code=13, value=None) for _ in range(3))
    errors = {"kind": "ecc_aggregate", "counter": True, "limit": None}
    assert fleet.tells(value=1000.0, **errors) and not fleet.tells(value=1000.0, **errors)
    assert fleet.tells(value=1001.0, **errors)


def test_readings_above_a_policy_threshold_are_always_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = Fleet(monkeypatch, progress_s=5.0)
    hot = Rule(name="mine", action=Act.ALERT, kind="temperature", above=75.0)
    fleet.news.judged_above = judged_above(Policy(rules=(hot, replace(hot, name="later", above=80.0))))
    assert fleet.news.judged_above == {"temperature": 75.0}
    assert all(fleet.tells(value=76.0) for _ in range(3))
    assert fleet.tells(value=70.0) and not fleet.tells(value=70.0)
