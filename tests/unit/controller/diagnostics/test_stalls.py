"""Stall diagnosis and incident diagnostics: finding the rank that the others are waiting for."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from keepstep.controller.diagnostics import stalls
from keepstep.controller.diagnostics.incidents import IncidentCollector
from keepstep.controller.diagnostics.stalls import StallDetector
from keepstep.core.events import CollectiveStalled, GroupTimedOut, NodeProgressed
from keepstep.core.job.protection.protection_status import NO_COPY
from keepstep.core.timeouts import TimeoutEffect
from keepstep.wire.messages import Answer
from tests.support.waiting import wait_until_async


def rank_state(rank: int, entered: int, phase: str = "STEP") -> dict[str, Any]:
    calls = [[n, "allreduce", 8, n == 5, None] for n in range(1, entered + 1)]
    group = {
        "identity": "g",
        "label": "0-1-2",
        "size": 3,
        "group_rank": rank,
        "entered": entered,
        "calls": calls,
    }
    return {
        "rank": rank,
        "worker": 10 + rank,
        "alive": True,
        "step": 7,
        "phase": phase,
        "state": "S",
        "at": "",
        "ended": "",
        "waited_s": 9.0,
        "stacks_from": "",
        "groups": [group],
    }


class Nodes:
    """Two fake nodes that record the requests they receive."""

    def __init__(self, *rank_states: dict[str, Any]) -> None:
        self.asked: list[tuple[str, str, Mapping[str, Any]]] = []
        self.rank_states = {"a": rank_states[:2], "b": rank_states[2:]}

    async def ask_all(
        self, nodes: Sequence[str], what: str, about: Mapping[str, Any], timeout_s: float
    ) -> list[Answer]:
        return [self._answer(node, what, about) for node in nodes]

    def _answer(self, node: str, what: str, about: Mapping[str, Any]) -> Answer:
        self.asked.append((node, what, about))
        if node == "b" and what == "evidence":
            return Answer(request=1, ok=False, detail="the agent of b did not answer within 8 s")
        summary = {
            "node": node,
            "workers": list(self.rank_states[node]),
            "folders": {},
            "folder": "f",
            "notable": [],
        }
        return Answer(request=1, ok=True, data=json.dumps(summary).encode())

    def requests(self, what: str) -> list[tuple[str, Mapping[str, Any]]]:
        return [(node, about) for node, asked, about in self.asked if asked == what]


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(scenario())  # type: ignore[arg-type]


def progress(step: int) -> NodeProgressed:
    return NodeProgressed(node="a", generation=0, published=step, steps={10: step})


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stalls, "MIN_STALL_S", 0.3)
    monkeypatch.setattr(stalls, "CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(stalls, "LOG_AFTER_S", 0.0)
    monkeypatch.setattr(stalls, "STEP_TIME_FACTOR", 1.0)


def test_node_of_the_missing_rank_is_notified() -> None:
    async def scenario() -> None:
        nodes, requests = Nodes(rank_state(0, 5), rank_state(1, 5), rank_state(2, 4)), []
        detector = StallDetector(
            ask_all=nodes.ask_all,
            nodes=lambda: ["a", "b"],
            log_line=lambda text, level: requests.append(text),
        )
        detector.on_event(progress(7))
        await wait_until_async(lambda: nodes.requests("waited-for") and requests)
        assert nodes.requests("waited-for")[0] == ("b", {"workers": [12]})
        assert "rank 2 had not entered all_reduce #5" in requests[0] and len(requests) == 1
        detector.close()

    run(scenario)


@pytest.mark.slow
def test_no_requests_during_progress_and_no_notice_without_a_missing_rank() -> None:
    async def scenario() -> None:
        nodes = Nodes(rank_state(0, 5), rank_state(1, 5), rank_state(2, 5))
        detector = StallDetector(ask_all=nodes.ask_all, nodes=lambda: ["a", "b"], log_line=lambda *_: None)
        for step in range(30):
            detector.on_event(progress(step))
            await asyncio.sleep(0.02)
        assert not nodes.asked
        await wait_until_async(lambda: len(nodes.requests("stands")) >= 2)
        await asyncio.sleep(0.1)
        assert not nodes.requests("waited-for")
        detector.close()

    run(scenario)


def test_stall_threshold_scales_with_step_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stalls, "STEP_TIME_FACTOR", 4.0)
    detector = StallDetector(ask_all=Nodes().ask_all, nodes=list, log_line=lambda *_: None)
    detector._intervals.append(40.0)
    assert detector.stall_threshold_s() == 160.0


def test_hang_timeout_caps_the_stall_threshold() -> None:
    detector = StallDetector(
        ask_all=Nodes().ask_all, nodes=list, log_line=lambda *_: None, hang_timeout_s=8.0
    )
    detector._intervals.append(40.0)
    assert detector.stall_threshold_s() == 8.0


def test_note_names_the_missing_rank_and_the_unresponsive_node() -> None:
    async def scenario() -> None:
        nodes, notes = Nodes(rank_state(0, 5), rank_state(1, 4)), []
        collector = IncidentCollector(
            ask_all=nodes.ask_all, nodes=lambda: ["a", "b"], note=notes.append, log_line=lambda *_: None
        )
        collector.on_written("generation", {"number": 3})
        collector.on_written("incident", {"number": 1, "reason": "r"})
        collector.on_written("generation", {"number": 4})
        collector.on_written("incident_closed", {"number": 1})
        await wait_until_async(lambda: notes)
        (note,) = notes
        assert note["generation"] == 3 and note["blame"]["ranks"] == [1]
        assert nodes.requests("evidence")[0][1] == {
            "incident": 1,
            "generation": 3,
            "reason": "r",
            "victims": [],
        }
        assert note["nodes"][1] == {"node": "b", "error": "the agent of b did not answer within 8 s"}
        assert [entry["rank"] for entry in note["stands"]] == [0, 1]

    run(scenario)


def test_migration_is_investigated_only_if_a_worker_dies() -> None:
    async def scenario() -> None:
        nodes, notes = Nodes(rank_state(0, 5), rank_state(1, 4)), []
        collector = IncidentCollector(
            ask_all=nodes.ask_all, nodes=lambda: ["a"], note=notes.append, log_line=lambda *_: None
        )
        collector.on_written("generation", {"number": 3})
        for number in (1, 2):
            collector.on_written("incident", {"number": number, "cause": "migration", "victims": []})
            if number == 2:
                died = {
                    "number": 2,
                    "cause": "migration",
                    "victims": [{"rank": 1, "worker": 11, "cause": "death"}],
                    "reason": "r",
                }
                collector.on_written("incident_phase", died)
                collector.on_written("incident_phase", died)
            collector.on_written("incident_closed", {"number": number})
        await wait_until_async(lambda: notes)
        await collector.finish(5.0)
        assert [note["incident"] for note in notes] == [2]

    run(scenario)


def test_resumed_controller_investigates_an_open_incident_after_agents_reconnect() -> None:
    async def scenario() -> None:
        nodes, notes, connected = Nodes(rank_state(0, 5), rank_state(1, 4)), [], ["b"]
        opened = ("incident", {"number": 2, "reason": "r"})
        ledger = [
            ("note", {"about": "node", "node": "a"}),
            ("note", {"about": "node", "node": "b"}),
            ("generation", {"number": 3}),
            ("incident", {"number": 1, "reason": "old"}),
            ("incident_closed", {"number": 1}),
            opened,
            ("generation", {"number": 4}),
        ]
        later = IncidentCollector(
            ask_all=nodes.ask_all, nodes=lambda: connected, note=notes.append, log_line=lambda *_: None
        )
        for entry in ledger:
            later.resume(*entry)
        later.collect_inherited()
        await asyncio.sleep(0.2)
        assert not nodes.asked, "node a has not reconnected yet"
        connected.append("a")
        later.on_written("incident_phase", opened[1])
        later.on_written("incident_closed", opened[1])
        await wait_until_async(lambda: notes)
        assert [(note["incident"], note["generation"], note["blame"]["ranks"]) for note in notes] == [
            (2, 3, [1])
        ]

        known = IncidentCollector(
            ask_all=nodes.ask_all, nodes=lambda: connected, note=notes.append, log_line=lambda *_: None
        )
        for entry in [*ledger, ("note", notes[0])]:
            known.resume(*entry)
        known.collect_inherited()
        assert not known._tasks, "the diagnostics are already in the ledger"

    run(scenario)


def test_collection_at_job_end_finishes_or_times_out() -> None:
    async def scenario() -> None:
        nodes, notes = Nodes(rank_state(0, 5), rank_state(1, 5)), []
        collector = IncidentCollector(
            ask_all=nodes.ask_all, nodes=lambda: ["a"], note=notes.append, log_line=lambda *_: None
        )
        collector.on_written("generation", {"number": 0})
        collector.on_written("incident", {"number": 1, "reason": "r"})
        async with asyncio.timeout(5):
            await collector.finish(4.0)
        assert len(notes) == 1

        async def never(*_: Any) -> list[Answer]:
            await asyncio.Event().wait()
            raise AssertionError

        stuck = IncidentCollector(
            ask_all=never, nodes=lambda: ["a"], note=notes.append, log_line=lambda *_: None
        )
        stuck.on_written("generation", {"number": 0})
        stuck.on_written("incident", {"number": 1, "reason": "r"})
        async with asyncio.timeout(5):
            await stuck.finish(0.2)
        assert len(notes) == 1

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    "condition",
    ["stuck", "no copy", "unprotected", "recovering", "disabled", "partitioned", "active", "moved"],
)
def test_stuck_collective_is_retried_only_if_that_is_safe(condition: str) -> None:
    class StalledNodes(Nodes):
        def _answer(self, node: str, what: str, about: Mapping[str, Any]) -> Answer:
            summary = json.loads(super()._answer(node, what, about).data) | {
                "marker": len(self.asked) if condition == "moved" else 1,
                "stalled_s": 0.0 if (node, condition) == ("b", "active") else 1000.0,
                "reached": (node, condition) != ("b", "partitioned"),
            }
            return Answer(request=1, ok=True, data=json.dumps(summary).encode())

    async def scenario() -> None:
        nodes, events = StalledNodes(*(rank_state(rank, 5) for rank in range(3))), []
        job = {
            "state": "recovering" if condition == "recovering" else "running",
            "protection": {
                "on": condition not in ("unprotected", "no copy"),
                "reason": NO_COPY if condition == "no copy" else "",
            },
            "nodes": [{"node": node, "peer": node} for node in "ab"],
            "moves": [],
            "world_size": 3,
            "generation": 4,
            "incidents": 0,
        }

        def open_incident(event):
            if isinstance(event, CollectiveStalled):
                events.append(event)
                job["incidents"] += 1

        detector = StallDetector(
            ask_all=nodes.ask_all,
            nodes=lambda: ["a", "b"],
            log_line=lambda *_: None,
            fail=open_incident,
            hang_timeout_s=0 if condition == "disabled" else None,
            snapshot=job.copy,
        )
        detector.on_event(progress(7))
        await wait_until_async(lambda: len(nodes.requests("positions")) >= 8)
        detector.close()
        is_retried = condition in ("stuck", "no copy")
        assert [(event.worker, event.generation) for event in events] == [(10, 4)] * is_retried

    run(scenario)


@pytest.mark.parametrize(
    ("earlier_s", "pause_s", "is_stalled"),
    [(1, 20, False), (1, 40, True), (100, 120, False), (100, 200, True), (900, 700, True)],
)
def test_a_pause_like_an_earlier_one_is_no_stall(monkeypatch, earlier_s, pause_s, is_stalled) -> None:
    monkeypatch.undo()
    clock = [0.0]
    monkeypatch.setattr(stalls, "clock", SimpleNamespace(running_s=lambda: clock[0]))

    async def scenario() -> None:
        detector = StallDetector(ask_all=Nodes().ask_all, nodes=list, log_line=lambda *_: None)
        for step, interval_s in enumerate([earlier_s, *[1] * 100, pause_s]):
            detector.on_event(stalls.NodeProgressed(node="n", generation=0, published=step, steps={0: step}))
            clock[0] += interval_s
        assert detector.unusual_stall_s() == (pause_s if is_stalled else None)
        detector.close()

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["running", "recovering", "migrating", "rehearsing", "waiting"])
@pytest.mark.parametrize("holds_gil", [False, True])
def test_timeout_is_reported_in_every_state(state: str, holds_gil: bool) -> None:
    class OverdueNodes(Nodes):
        def _answer(self, node: str, what: str, about: Mapping[str, Any]) -> Answer:
            summary = json.loads(super()._answer(node, what, about).data) | {"marker": 1, "uses_gpu": True}
            # Ranks 0 and 1 wait. Rank 2 holds the GIL too, but has entered no call.
            workers = [one["worker"] for one in self.rank_states[node]]
            if holds_gil:
                summary["waits"] = [
                    {"worker": n, "field": "holding_gil_s", "seconds": 700.0} for n in workers
                ]
            elif node == "a":
                summary["overdue"] = [
                    {"worker": n, "timeout_s": 600.0, "effect": TimeoutEffect.EXITS} for n in workers
                ]
            return Answer(request=1, ok=True, data=json.dumps(summary).encode())

    async def scenario() -> None:
        nodes, events = OverdueNodes(rank_state(0, 5), rank_state(1, 5), rank_state(2, 4)), []
        job = {
            "state": state,
            "incident": {},
            "generation": 4,
            "world_size": 3,
            "protection_mode": "transparent",
            "script_timeout_s": 600.0,
        }
        detector = StallDetector(
            ask_all=nodes.ask_all,
            nodes=lambda: ["a", "b"],
            log_line=lambda *_: None,
            fail=lambda event: isinstance(event, GroupTimedOut) and events.append(event),
            snapshot=job.copy,
        )
        detector.on_event(progress(7))
        await wait_until_async(lambda: len(events) >= 2)
        detector.close()
        assert (events[0].waiting, events[0].absent, events[0].waits.generation) == ((10, 11), (12,), 4)
        assert events[0].effect is TimeoutEffect.EXITS and events[1].waited_s > events[0].waited_s == 600.0
        assert "rank 2 had not entered all_reduce #5" in events[0].finding

    run(scenario)
