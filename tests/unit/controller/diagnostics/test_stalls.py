"""Stall diagnosis and incident diagnostics: finding the rank that the others are waiting for."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import pytest

from keepstep.controller.diagnostics import stalls
from keepstep.controller.diagnostics.incidents import Inquiries
from keepstep.controller.diagnostics.stalls import Standstill
from keepstep.core.events import NodeProgressed
from keepstep.wire.messages import Answer


def stand(rank: int, entered: int, phase: str = "STEP") -> dict[str, Any]:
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

    def __init__(self, *stands: dict[str, Any]) -> None:
        self.asked: list[tuple[str, str, Mapping[str, Any]]] = []
        self.stands = {"a": stands[:2], "b": stands[2:]}

    async def ask_all(
        self, nodes: Sequence[str], what: str, about: Mapping[str, Any], timeout_s: float
    ) -> list[Answer]:
        return [self._answer(node, what, about) for node in nodes]

    def _answer(self, node: str, what: str, about: Mapping[str, Any]) -> Answer:
        self.asked.append((node, what, about))
        if node == "b" and what == "evidence":
            return Answer(request=1, ok=False, detail="the agent of b did not answer within 8 s")
        told = {"node": node, "workers": list(self.stands[node]), "folders": {}, "folder": "f", "notable": []}
        return Answer(request=1, ok=True, data=json.dumps(told).encode())

    def said(self, what: str) -> list[tuple[str, Mapping[str, Any]]]:
        return [(node, about) for node, asked, about in self.asked if asked == what]


async def within(condition: Callable[[], Any], seconds: float = 20.0) -> None:
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.01)


def play(story: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(story())  # type: ignore[arg-type]


def moved(step: int) -> NodeProgressed:
    return NodeProgressed(node="a", generation=0, published=step, steps={10: step})


@pytest.fixture(autouse=True)
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stalls, "STILL_S", 0.3)
    monkeypatch.setattr(stalls, "CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(stalls, "SAY_AFTER_S", 0.0)
    monkeypatch.setattr(stalls, "PACE_FACTOR", 1.0)


def test_node_of_the_missing_rank_is_notified() -> None:
    async def story() -> None:
        nodes, said = Nodes(stand(0, 5), stand(1, 5), stand(2, 4)), []
        watch = Standstill(
            ask_all=nodes.ask_all, nodes=lambda: ["a", "b"], say=lambda text, level: said.append(text)
        )
        watch.saw(moved(7))
        await within(lambda: nodes.said("waited-for") and said)
        assert nodes.said("waited-for")[0] == ("b", {"workers": [12]})
        assert "rank 2 had not entered all_reduce #5" in said[0] and len(said) == 1
        watch.close()

    play(story)


def test_no_requests_during_progress_and_no_notice_without_a_missing_rank() -> None:
    async def story() -> None:
        nodes = Nodes(stand(0, 5), stand(1, 5), stand(2, 5))
        watch = Standstill(ask_all=nodes.ask_all, nodes=lambda: ["a", "b"], say=lambda *_: None)
        for step in range(30):
            watch.saw(moved(step))
            await asyncio.sleep(0.02)
        assert not nodes.asked
        await within(lambda: len(nodes.said("stands")) >= 2)
        await asyncio.sleep(0.1)
        assert not nodes.said("waited-for")
        watch.close()

    play(story)


def test_stall_threshold_scales_with_step_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stalls, "PACE_FACTOR", 4.0)
    watch = Standstill(ask_all=Nodes().ask_all, nodes=list, say=lambda *_: None)
    watch._intervals.append(40.0)
    assert watch.patience_s() == 160.0


def test_hang_timeout_caps_the_stall_threshold() -> None:
    watch = Standstill(ask_all=Nodes().ask_all, nodes=list, say=lambda *_: None, hang_timeout_s=8.0)
    watch._intervals.append(40.0)
    assert watch.patience_s() == 8.0


def test_note_names_the_missing_rank_and_the_unresponsive_node() -> None:
    async def story() -> None:
        nodes, notes = Nodes(stand(0, 5), stand(1, 4)), []
        inquiries = Inquiries(
            ask_all=nodes.ask_all, nodes=lambda: ["a", "b"], note=notes.append, say=lambda *_: None
        )
        inquiries.wrote("generation", {"number": 3})
        inquiries.wrote("incident", {"number": 1, "reason": "r"})
        inquiries.wrote("generation", {"number": 4})
        inquiries.wrote("incident_closed", {"number": 1})
        await within(lambda: notes)
        (note,) = notes
        assert note["generation"] == 3 and note["blame"]["ranks"] == [1]
        assert nodes.said("evidence")[0][1] == {"incident": 1, "generation": 3, "reason": "r", "victims": []}
        assert note["nodes"][1] == {"node": "b", "error": "the agent of b did not answer within 8 s"}
        assert [entry["rank"] for entry in note["stands"]] == [0, 1]

    play(story)


def test_migration_is_investigated_only_if_a_worker_dies() -> None:
    async def story() -> None:
        nodes, notes = Nodes(stand(0, 5), stand(1, 4)), []
        inquiries = Inquiries(
            ask_all=nodes.ask_all, nodes=lambda: ["a"], note=notes.append, say=lambda *_: None
        )
        inquiries.wrote("generation", {"number": 3})
        for number in (1, 2):
            inquiries.wrote("incident", {"number": number, "cause": "migration", "victims": []})
            if number == 2:
                died = {
                    "number": 2,
                    "cause": "migration",
                    "victims": [{"rank": 1, "worker": 11, "cause": "death"}],
                    "reason": "r",
                }
                inquiries.wrote("incident_phase", died)
                inquiries.wrote("incident_phase", died)
            inquiries.wrote("incident_closed", {"number": number})
        await within(lambda: notes)
        await inquiries.finish(5.0)
        assert [note["incident"] for note in notes] == [2]

    play(story)


def test_resumed_controller_investigates_an_open_incident_after_agents_reconnect() -> None:
    async def story() -> None:
        nodes, notes, connected = Nodes(stand(0, 5), stand(1, 4)), [], ["b"]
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
        later = Inquiries(
            ask_all=nodes.ask_all, nodes=lambda: connected, note=notes.append, say=lambda *_: None
        )
        for entry in ledger:
            later.resume(*entry)
        later.take_up()
        await asyncio.sleep(0.2)
        assert not nodes.asked, "node a has not reconnected yet"
        connected.append("a")
        later.wrote("incident_phase", opened[1])
        later.wrote("incident_closed", opened[1])
        await within(lambda: notes)
        assert [(note["incident"], note["generation"], note["blame"]["ranks"]) for note in notes] == [
            (2, 3, [1])
        ]

        known = Inquiries(
            ask_all=nodes.ask_all, nodes=lambda: connected, note=notes.append, say=lambda *_: None
        )
        for entry in [*ledger, ("note", notes[0])]:
            known.resume(*entry)
        known.take_up()
        assert not known._tasks, "the diagnostics are already in the ledger"

    play(story)


def test_collection_at_job_end_finishes_or_times_out() -> None:
    async def story() -> None:
        nodes, notes = Nodes(stand(0, 5), stand(1, 5)), []
        inquiries = Inquiries(
            ask_all=nodes.ask_all, nodes=lambda: ["a"], note=notes.append, say=lambda *_: None
        )
        inquiries.wrote("generation", {"number": 0})
        inquiries.wrote("incident", {"number": 1, "reason": "r"})
        async with asyncio.timeout(5):
            await inquiries.finish(4.0)
        assert len(notes) == 1

        async def never(*_: Any) -> list[Answer]:
            await asyncio.Event().wait()
            raise AssertionError

        stuck = Inquiries(ask_all=never, nodes=lambda: ["a"], note=notes.append, say=lambda *_: None)
        stuck.wrote("generation", {"number": 0})
        stuck.wrote("incident", {"number": 1, "reason": "r"})
        async with asyncio.timeout(5):
            await stuck.finish(0.2)
        assert len(notes) == 1

    play(story)
