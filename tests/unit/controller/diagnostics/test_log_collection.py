"""What the controller keeps of its nodes when a job ends: all that they tell in time, and nothing twice."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from keepstep.controller.diagnostics import log_collection
from keepstep.controller.diagnostics.log_collection import Bringing
from keepstep.ledger.rundir import RunDirectory
from keepstep.wire.messages import Answer

PLACES = {0: ("beside", 0), 1: ("far", 0), 2: ("cut-off", 0)}
INCIDENTS = [
    {
        "number": 1,
        "gathered": {"nodes": [{"node": "far", "folder": "f"}, {"node": "cut-off", "folder": "f"}]},
    },
    {"number": 2},
    {"number": 3, "gathered": {"nodes": [{"node": "far", "error": "too late"}]}},
    {"number": 4, "gathered": {"nodes": [{"node": "far"}]}},
]


class Nodes:
    """`beside` writes into the controller's run directory, `cut-off` never answers."""

    def __init__(self, run_dir: Path) -> None:
        (run_dir / "logs").mkdir()
        (run_dir / "logs" / "worker-0.stdout").touch()
        self.run = RunDirectory(run_dir)
        self.asked: list[tuple[str, str, int | None]] = []

    async def ask_all(
        self, nodes: Sequence[str], what: str, about: Mapping[str, Any], timeout_s: float | None
    ) -> list[Answer]:
        (node,) = nodes
        self.asked.append((node, what, about.get("incident")))
        if node == "cut-off":
            await asyncio.Event().wait()
        return [Answer(request=1, ok=True, data=f"{what} {about.get('incident')}".encode())]

    def bring(self, hurry: bool = False, generation: int | None = 0) -> None:
        async def end() -> None:
            hurried = asyncio.Event()
            if hurry:
                asyncio.get_running_loop().call_later(0.05, hurried.set)
            await Bringing(self.run.path, self.ask_all, lambda: {"generation": generation}).bring(
                ["beside", "cut-off", "far"], INCIDENTS, PLACES, hurried
            )

        asyncio.run(end())


def test_evidence_and_last_lines_are_kept_and_a_silent_node_costs_a_bounded_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_collection, "MOST_S", 0.5)
    nodes = Nodes(tmp_path)
    nodes.bring()
    assert [entry[1:] for entry in nodes.asked if entry[0] == "far"] == [
        ("evidence-files", 4),  # in which the job has ended, most likely
        ("last-lines", None),
        ("evidence-files", 1),
    ]
    assert {entry[0] for entry in nodes.asked} == {"far", "cut-off"}, (
        "what lies here already is not asked for"
    )
    assert nodes.run.evidence_of(4, "far").read_bytes() == b"evidence-files 4"
    assert nodes.run.last_lines_of("far").read_bytes() == b"last-lines None"
    assert nodes.run.last_lines_of("far").stat().st_mode & 0o777 == 0o600
    assert not nodes.run.last_lines_of("cut-off").exists()


def test_a_job_that_never_had_ranks_ends_without_a_question(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    nodes.bring(generation=None)
    assert not nodes.asked


def test_a_second_signal_does_not_wait_for_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_collection, "MOST_S", 600.0)
    started_s = time.monotonic()
    Nodes(tmp_path).bring(hurry=True)
    assert time.monotonic() - started_s < 60


def test_what_finds_no_room_stays_where_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_collection, "MOST_S", 0.5)
    monkeypatch.setattr(log_collection, "MOST_BYTES", len("evidence-files 4") + 4)
    nodes = Nodes(tmp_path)
    nodes.bring()
    kept = [path.name for path in tmp_path.rglob("far.*")]
    assert kept == ["far.tar.gz"] and nodes.run.evidence_of(4, "far").exists()
