"""Collection of diagnostics and log tails from the nodes when a job ends."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from keepstep.controller.diagnostics import log_collection
from keepstep.controller.diagnostics.log_collection import LogCollector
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
    """Node `beside` shares the controller's run directory. Node `cut-off` never answers."""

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

    def collect(self, abort: bool = False, generation: int | None = 0) -> None:
        async def end() -> None:
            aborted = asyncio.Event()
            if abort:
                asyncio.get_running_loop().call_later(0.05, aborted.set)
            await LogCollector(self.run.path, self.ask_all, lambda: {"generation": generation}).collect(
                ["beside", "cut-off", "far"], INCIDENTS, PLACES, aborted
            )

        asyncio.run(asyncio.wait_for(end(), 60))


@pytest.mark.slow
def test_files_are_collected_despite_an_unresponsive_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_collection, "TIMEOUT_S", 0.5)
    nodes = Nodes(tmp_path)
    nodes.collect()
    assert [entry[1:] for entry in nodes.asked if entry[0] == "far"] == [
        ("evidence-files", 4),  # the incident that most likely ended the job
        ("last-lines", None),
        ("evidence-files", 1),
    ]
    assert {entry[0] for entry in nodes.asked} == {"far", "cut-off"}, (
        "nodes that share the run directory are skipped"
    )
    assert nodes.run.diagnostics_path(4, "far").read_bytes() == b"evidence-files 4"
    assert nodes.run.log_tail_path("far").read_bytes() == b"last-lines None"
    assert nodes.run.log_tail_path("far").stat().st_mode & 0o777 == 0o600
    assert not nodes.run.log_tail_path("cut-off").exists()


def test_nothing_is_collected_if_the_job_never_started(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    nodes.collect(generation=None)
    assert not nodes.asked


def test_hard_stop_interrupts_collection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_collection, "TIMEOUT_S", 600.0)
    Nodes(tmp_path).collect(abort=True)


@pytest.mark.slow
def test_files_over_the_size_limit_are_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_collection, "TIMEOUT_S", 0.5)
    monkeypatch.setattr(log_collection, "MAX_BYTES", len("evidence-files 4") + 4)
    nodes = Nodes(tmp_path)
    nodes.collect()
    kept = [path.name for path in tmp_path.rglob("far.*")]
    assert kept == ["far.tar.gz"] and nodes.run.diagnostics_path(4, "far").exists()
