"""The controller's health readings: replacement, limits, policy evaluation and display."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from rich.console import Console

from keepstep.cli.health_view import health_table
from keepstep.controller.health import MAX_READINGS, HealthDesk
from keepstep.core.events import OTHERS, ComputeTimed, HealthSeen, SignalSeen
from keepstep.core.policy.engine import PolicyBook, Whereabouts
from keepstep.core.policy.rules import DEFAULT_RULES, Act, Policy, Rule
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


def desk(policy: Policy | None = None, verdicts: Any = (), put: Any = None, **slots: int) -> HealthDesk:
    picture = {
        "nodes": [{"node": node, "slots": count} for node, count in slots.items()],
        "verdicts": list(verdicts),
        "observe": False,
    }
    return HealthDesk(policy or Policy(), lambda: picture, put or (lambda signal: None))


def test_newer_reading_replaces_older_and_severe_ones_sort_first() -> None:
    book = desk(n1=2, n2=1)
    assert book.note("n1", [signal(), signal(value=0.6)]) == []
    assert book.note("n1", [HOT]) == [HOT]
    nodes = book.report()["nodes"]
    assert [(r["kind"], r["value"], r["count"], r["verdict"]) for r in nodes["n1"]["readings"]] == [
        ("temperature", 91.0, 1, "2 windows of 10 s: migrate (temperature)"),
        ("memory_used", 0.6, 2, ""),
    ]
    assert list(nodes["n1"]["slots"]) == ["0", "1"] and nodes["n2"]["readings"] == []


def test_other_jobs_device_is_ignored_and_unknown_slot_is_rejected() -> None:
    book = desk(n1=2)
    assert book.note("n1", [dataclasses.replace(HOT, slot=None, whose=OTHERS)]) == []
    assert book.report()["nodes"]["n1"]["readings"][0]["verdict"] == "not this job's"
    with pytest.raises(WireError, match="n1 has no slot 2: it has 2 slots, numbered from 0"):
        book.post(dataclasses.replace(HOT, slot=2))


def test_readings_matching_a_rule_are_evaluated_but_source_status_is_not() -> None:
    coded = signal(source="kernel", kind="xid", code=13)
    assert desk().note("n1", [signal(), coded, signal(kind="source", severity="warn")]) == [coded]
    mine = Rule(name="mine", action=Act.ALERT, kind="memory_used", above=0.4)
    assert desk(Policy(rules=(mine, *DEFAULT_RULES))).note("n1", [signal()]) == [signal()]


def test_first_healthy_reading_resets_the_policy_window() -> None:
    fine = dataclasses.replace(HOT, severity="info", value=60.0)
    counted: list[SignalSeen] = []
    book = desk()
    for one in (fine, HOT, fine, fine, HOT):
        counted += book.note("n1", [one])
    assert counted == [HOT, fine, HOT]
    judge = PolicyBook(Policy())
    where = Whereabouts(ranks=(1,), node_ranks=(1,))
    assert [judge.judge(one, where, at_s) for at_s, one in zip((0.0, 5.0, 12.0), counted, strict=True)] == [
        None
    ] * 3


def test_posted_signal_is_shown_and_forwarded_if_relevant() -> None:
    given: list[SignalSeen] = []
    book = desk(put=given.append, n1=2)
    book.post(signal(source="report", kind="nhc"))
    book.post(signal(source="report", kind="nhc", severity="critical"))
    assert [one.severity for one in given] == ["critical"]
    (reading,) = book.report()["nodes"]["n1"]["readings"]
    assert (reading["count"], reading["verdict"]) == (2, "drain (report-critical)")


def test_readings_are_bounded_per_node() -> None:
    book = desk()
    book.note("n1", [signal(device=str(i)) for i in range(MAX_READINGS + 10)])
    readings = book.report()["nodes"]["n1"]["readings"]
    assert len(readings) == MAX_READINGS and "0" not in {r["device"] for r in readings}


@pytest.mark.parametrize(
    "changes", [{"node": "n2"}, {"severity": "loud"}, {"slot": -1}, {"detail": "x" * 1000}, {"age_s": 1e400}]
)
def test_invalid_signal_rejects_the_whole_batch(changes: Any) -> None:
    book = desk()
    with pytest.raises(WireError):
        book.note("n1", [signal(), signal(**changes)])
    assert book.report()["nodes"] == {}


def test_stragglers_are_compared_across_nodes_and_shown_by_rank() -> None:
    book = desk(n1=2, n2=1)
    for steps in (100, 200):
        assert book.hear("n2", HealthSeen(node="n2", timed=(timed(2, 0, 0.1, steps),))) == []
        judged = book.hear(
            "n1", HealthSeen(node="n1", timed=(timed(0, 0, 0.1, steps), timed(1, 1, 0.12, steps)))
        )
    assert [(one.slot, one.value, one.severity) for one in judged] == [(1, 1.2, "warn")]
    console = Console(width=200)
    with console.capture() as shown:
        console.print(health_table({"job": "j", **book.report()}))
    text = " ".join(shown.get().split())
    assert "straggler slow_rank rank1 1.2: computes 0.12 s a step, the others 0.1 s" in text
    assert "2 windows of 10 s: migrate (slow-rank)" in text and "slow_rank rank0 0.909 │" in text


def timed(rank: int, slot: int, compute_s: float, steps: int) -> ComputeTimed:
    return ComputeTimed(rank=rank, slot=slot, steps=steps, window=100, compute_s=compute_s, scatter_s=0.001)


def test_health_message_round_trips() -> None:
    seen = HealthSeen(node="n1", signals=(signal(), signal(code=79, slot=3)), timed=(timed(0, 1, 0.1, 20),))
    assert decode(encode(seen)) == seen


def test_health_table_shows_decisions_and_pending_actions() -> None:
    decision = {"node": "n1", "slot": 1, "ranks": [3], "action": "migrate", "rule": "temperature"}
    book = desk(verdicts=[{**decision, "refused": "", "dry_run": True}], n1=2)
    book.note("n1", [HOT, signal(source="kernel", kind="xid", code=13, value=None, slot=0, severity="warn")])
    console = Console(width=200)
    with console.capture() as shown:
        console.print(health_table({"job": "j", **book.report()}))
    text = " ".join(shown.get().split())
    assert "would migrate rank 3 (temperature)" in text
    assert "nvml temperature gpu1 91 of 87" in text
    assert "ignore (xid-application); 5 times in 3600 s: alert (xid-application-again)" in text
    assert "2 windows of 10 s: migrate (temperature)" in text
