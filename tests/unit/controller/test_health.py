"""The controller's health readings: replacement, limits, policy evaluation and display."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from keepstep.client.views.console import Console
from keepstep.client.views.health import health_table
from keepstep.controller.health import MAX_READINGS, HealthMonitor
from keepstep.core.events import OTHERS, ComputeTimed, HealthSeen, SignalSeen
from keepstep.core.policy.engine import AffectedRanks, PolicyEngine
from keepstep.core.policy.rules import DEFAULT_RULES, Policy, PolicyAction, Rule
from keepstep.errors import WireError
from keepstep.wire.codec import decode, encode

HOT = SignalSeen(
    node="n1",
    source="nvml",
    kind="temperature",
    device="gpu1",
    slot=1,
    severity="warn",
    value=91.0,
    limit=87.0,
)


def signal(**changes: Any) -> SignalSeen:
    return dataclasses.replace(
        SignalSeen(node="n1", source="host", kind="memory_used", severity="info", value=0.5), **changes
    )


def make_monitor(
    policy: Policy | None = None, verdicts: Any = (), put: Any = None, **slots: int
) -> HealthMonitor:
    snapshot = {
        "nodes": [{"node": node, "slots": count} for node, count in slots.items()],
        "verdicts": list(verdicts),
        "observe": False,
    }
    return HealthMonitor(policy or Policy(), lambda: snapshot, put or (lambda signal: None))


def test_newer_reading_replaces_older_and_severe_ones_sort_first() -> None:
    monitor = make_monitor(n1=2, n2=1)
    assert monitor.record("n1", [signal(), signal(value=0.6)]) == []
    assert monitor.record("n1", [HOT]) == [HOT]
    nodes = monitor.report()["nodes"]
    assert [(r["kind"], r["value"], r["count"], r["verdict"]) for r in nodes["n1"]["readings"]] == [
        ("temperature", 91.0, 1, "2 windows of 10 s: migrate (temperature)"),
        ("memory_used", 0.6, 2, ""),
    ]
    assert list(nodes["n1"]["slots"]) == ["0", "1"] and nodes["n2"]["readings"] == []


def test_other_jobs_device_is_ignored_and_unknown_slot_is_rejected() -> None:
    monitor = make_monitor(n1=2)
    assert monitor.record("n1", [dataclasses.replace(HOT, slot=None, whose=OTHERS)]) == []
    assert monitor.report()["nodes"]["n1"]["readings"][0]["verdict"] == "not used by this job"
    with pytest.raises(WireError, match="n1 has no slot 2: it has 2 slots, numbered from 0"):
        monitor.post(dataclasses.replace(HOT, slot=2))


def test_readings_matching_a_rule_are_evaluated_but_source_status_is_not() -> None:
    coded = signal(source="kernel", kind="xid", code=13)
    assert make_monitor().record("n1", [signal(), coded, signal(kind="source", severity="warn")]) == [coded]
    mine = Rule(name="mine", action=PolicyAction.ALERT, kind="memory_used", above=0.4)
    assert make_monitor(Policy(rules=(mine, *DEFAULT_RULES))).record("n1", [signal()]) == [signal()]


def test_first_healthy_reading_resets_the_policy_window() -> None:
    healthy = dataclasses.replace(HOT, severity="info", value=60.0)
    counted: list[SignalSeen] = []
    monitor = make_monitor()
    for item in (healthy, HOT, healthy, healthy, HOT):
        counted += monitor.record("n1", [item])
    assert counted == [HOT, healthy, HOT]
    judge = PolicyEngine(Policy())
    where = AffectedRanks(ranks=(1,), node_ranks=(1,))
    assert [judge.judge(item, where, at_s) for at_s, item in zip((0.0, 5.0, 12.0), counted, strict=True)] == [
        None
    ] * 3


def test_posted_signal_is_shown_and_forwarded_if_relevant() -> None:
    forwarded: list[SignalSeen] = []
    monitor = make_monitor(put=forwarded.append, n1=2)
    monitor.post(signal(source="report", kind="nhc"))
    monitor.post(signal(source="report", kind="nhc", severity="critical"))
    assert [item.severity for item in forwarded] == ["critical"]
    (reading,) = monitor.report()["nodes"]["n1"]["readings"]
    assert (reading["count"], reading["verdict"]) == (2, "drain (report-critical)")


def test_readings_are_bounded_per_node() -> None:
    monitor = make_monitor()
    monitor.record("n1", [signal(device=str(i)) for i in range(MAX_READINGS + 10)])
    readings = monitor.report()["nodes"]["n1"]["readings"]
    assert len(readings) == MAX_READINGS and "0" not in {r["device"] for r in readings}


@pytest.mark.parametrize(
    "changes", [{"node": "n2"}, {"severity": "loud"}, {"slot": -1}, {"detail": "x" * 1000}, {"age_s": 1e400}]
)
def test_invalid_signal_rejects_the_whole_batch(changes: Any) -> None:
    monitor = make_monitor()
    with pytest.raises(WireError):
        monitor.record("n1", [signal(), signal(**changes)])
    assert monitor.report()["nodes"] == {}


def test_stragglers_are_compared_across_nodes_and_shown_by_rank() -> None:
    monitor = make_monitor(n1=2, n2=1)
    for steps in (100, 200):
        assert monitor.on_report("n2", HealthSeen(node="n2", timed=(timed(2, 0, 0.1, steps),))) == []
        evaluated = monitor.on_report(
            "n1", HealthSeen(node="n1", timed=(timed(0, 0, 0.1, steps), timed(1, 1, 0.12, steps)))
        )
    assert [(item.slot, item.value, item.severity) for item in evaluated] == [(1, 1.2, "warn")]
    console = Console(width=200)
    with console.capture() as shown:
        console.print(health_table({"job": "j", **monitor.report()}))
    text = " ".join(shown.get().split())
    assert "straggler slow_rank rank1 1.2: compute time 0.12 s per step, other ranks 0.1 s" in text
    assert "2 windows of 10 s: migrate (slow-rank)" in text and "slow_rank rank0 0.909 │" in text


def test_ranks_that_share_a_gpu_are_no_stragglers() -> None:
    monitor = HealthMonitor(Policy(), dict, lambda signal: None, shares_gpus=True)
    for steps in (100, 200, 300):
        seen = HealthSeen(node="n1", timed=(timed(0, 0, 0.1, steps), timed(1, 1, 0.2, steps)))
        assert monitor.on_report("n1", seen) == []


def timed(rank: int, slot: int, compute_s: float, steps: int) -> ComputeTimed:
    return ComputeTimed(rank=rank, slot=slot, steps=steps, window=100, compute_s=compute_s, scatter_s=0.001)


def test_health_message_round_trips() -> None:
    seen = HealthSeen(node="n1", signals=(signal(), signal(code=79, slot=3)), timed=(timed(0, 1, 0.1, 20),))
    assert decode(encode(seen)) == seen


def test_health_table_shows_decisions_and_pending_actions() -> None:
    decision = {"node": "n1", "slot": 1, "ranks": [3], "action": "migrate", "rule": "temperature"}
    monitor = make_monitor(verdicts=[{**decision, "refused": "", "dry_run": True}], n1=2)
    monitor.record(
        "n1", [HOT, signal(source="kernel", kind="xid", code=13, value=None, slot=0, severity="warn")]
    )
    console = Console(width=200)
    with console.capture() as shown:
        console.print(health_table({"job": "j", **monitor.report()}))
    text = " ".join(shown.get().split())
    assert "would migrate rank 3 (temperature)" in text
    assert "nvml temperature gpu1 91 of 87" in text
    assert "ignore (xid-application); 5 times in 3600 s: alert (xid-application-again)" in text
    assert "2 windows of 10 s: migrate (temperature)" in text
