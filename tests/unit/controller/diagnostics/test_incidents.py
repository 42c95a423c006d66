"""In a large job, only some nodes are queried after a plain worker death, and all of them after other
incidents.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from typing import Any

import pytest

from keepstep.controller.diagnostics.incidents import FIRST_ROUND_NODES, IncidentCollector
from keepstep.wire.messages import Answer

NODES = [f"node{number:03}" for number in range(3 * FIRST_ROUND_NODES)]
LOST = 150  # rank and node
MISSING = 170


def rank_state(
    rank: int, *, alive: bool = True, inside: bool = True, waited_s: float = 0.1
) -> dict[str, Any]:
    entered = 5 if inside else 4
    calls = [[number, "allreduce", 8, number == 5, None] for number in range(1, entered + 1)]
    group = {"identity": "g", "label": "all", "size": len(NODES), "group_rank": rank}
    return {
        "rank": rank,
        "worker": rank,
        "alive": alive,
        "step": 7,
        "phase": "STEP",
        "state": "S",
        "at": "",
        "ended": "" if alive else "SIGKILL",
        "waited_s": waited_s,
        "stacks_from": "",
        "groups": [{**group, "entered": entered, "calls": calls}],
    }


class Fleet:
    """One rank per node. `answered` lists the nodes that replied, `dump_only` those that only wrote their
    diagnostics.
    """

    def __init__(self, rank_states: Mapping[int, dict[str, Any]]) -> None:
        self.rank_states = rank_states
        self.answered: list[str] = []
        self.dump_only: list[str] = []

    async def ask_all(
        self, nodes: Sequence[str], what: str, about: Mapping[str, Any], timeout_s: float | None
    ) -> list[Answer]:
        assert what == "evidence" and about == {
            "incident": 1,
            "generation": 0,
            "reason": "SIGKILL",
            "victims": [LOST],
        }
        (self.dump_only if timeout_s is None else self.answered).extend(nodes)
        return [] if timeout_s is None else [self.answer(node) for node in nodes]

    def answer(self, node: str) -> Answer:
        rank = NODES.index(node)
        summary = {
            "node": node,
            "workers": [self.rank_states.get(rank, rank_state(rank))],
            "folder": f"f/{node}",
        }
        return Answer(request=1, ok=True, data=json.dumps(summary).encode())


def collect(fleet: Fleet, cause: str = "death") -> dict[str, Any]:
    """Return the ledger note for an incident in which rank LOST failed."""
    notes: list[dict[str, Any]] = []

    async def scenario() -> None:
        collector = IncidentCollector(
            ask_all=fleet.ask_all, nodes=lambda: NODES, note=notes.append, log_line=lambda *_: None
        )
        collector.on_written("generation", {"number": 0})
        victims = [{"node": NODES[LOST], "rank": LOST, "worker": LOST, "cause": cause}]
        incident = {"number": 1, "cause": cause, "reason": "SIGKILL", "victims": victims}
        collector.on_written("incident", incident)
        collector.on_written("incident_closed", incident)
        await asyncio.sleep(0)
        await collector.finish(10)

    asyncio.run(scenario())
    (note,) = notes
    assert [node["node"] for node in note["nodes"]] == [NODES[LOST], *(n for n in NODES if n != NODES[LOST])]
    return note


def test_plain_death_collects_summaries_from_few_nodes() -> None:
    fleet = Fleet({LOST: rank_state(LOST, alive=False, inside=False)})
    note = collect(fleet)
    assert len(fleet.answered) == FIRST_ROUND_NODES and fleet.answered[0] == NODES[LOST]
    assert sorted(fleet.answered + fleet.dump_only) == NODES
    assert note["blame"]["ranks"] == [LOST]
    assert note["nodes"][0]["folder"] == f"f/{NODES[LOST]}" and note["nodes"][-1] == {"node": NODES[-1]}


@pytest.mark.parametrize(
    ("rank_states", "cause"),
    [
        pytest.param(
            {LOST: rank_state(LOST, alive=False, waited_s=600), MISSING: rank_state(MISSING, inside=False)},
            "death",
            id="death after a long wait",
        ),
        pytest.param({MISSING: rank_state(MISSING, inside=False)}, "suspicion", id="no death"),
    ],
)
def test_all_nodes_are_queried_when_another_rank_may_be_to_blame(
    rank_states: dict[int, dict[str, Any]], cause: str
) -> None:
    fleet = Fleet(rank_states)
    note = collect(fleet, cause)
    assert sorted(fleet.answered) == NODES and not fleet.dump_only
    assert note["blame"]["ranks"] == [LOST if cause == "death" else MISSING]
    assert f"rank {MISSING} had not entered" in note["blame"]["text"]
