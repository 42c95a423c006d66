"""In a large fleet, changed health readings are sent immediately and unchanged ones periodically."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.agent import health
from keepstep.agent.health import REPEAT_EVERY_REPORTS, HealthFilter
from keepstep.core.events import HealthSeen, SignalSeen
from keepstep.core.policy.explain import value_thresholds
from keepstep.core.policy.rules import Policy, PolicyAction, Rule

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
        self.reported: list[SignalSeen] = []
        self.filter = HealthFilter(lambda seen: self.reported.extend(seen.signals))
        self.filter.set_progress_interval(progress_s)

    def sends(self, **changes: Any) -> bool:
        self.reported.clear()
        self.filter.submit(HealthSeen(node="n", signals=(replace(FINE, **changes),)))
        return bool(self.reported)


def test_small_fleet_sends_every_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = Fleet(monkeypatch, progress_s=0.25)
    assert all(fleet.sends() for _ in range(3))


def test_large_fleet_sends_changes_immediately_and_repeats_periodically(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fleet = Fleet(monkeypatch, progress_s=5.0)
    assert fleet.sends() and not fleet.sends() and not fleet.sends(value=63.0)
    assert fleet.sends(value=70.0) and not fleet.sends(value=70.0)
    assert fleet.sends(severity="warn", value=91.0) and fleet.sends(severity="warn", value=91.0)
    assert fleet.sends(value=80.0), "a return to normal is a change"
    assert not fleet.sends(value=80.0)
    assert fleet.sends(device="gpu1")
    fleet.now_s += REPEAT_EVERY_REPORTS * 5.0
    assert fleet.sends(value=80.0) and not fleet.sends(value=80.0)


def test_events_and_counter_increases_are_always_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = Fleet(monkeypatch, progress_s=5.0)
    assert all(fleet.sends(kind="xid", code=13, value=None) for _ in range(3))
    errors = {"kind": "ecc_aggregate", "counter": True, "limit": None}
    assert fleet.sends(value=1000.0, **errors) and not fleet.sends(value=1000.0, **errors)
    assert fleet.sends(value=1001.0, **errors)


def test_readings_above_a_policy_threshold_are_always_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = Fleet(monkeypatch, progress_s=5.0)
    hot = Rule(name="mine", action=PolicyAction.ALERT, kind="temperature", above=75.0)
    fleet.filter.judged_above = value_thresholds(Policy(rules=(hot, replace(hot, name="later", above=80.0))))
    assert fleet.filter.judged_above == {"temperature": 75.0}
    assert all(fleet.sends(value=76.0) for _ in range(3))
    assert fleet.sends(value=70.0) and not fleet.sends(value=70.0)
