"""Reading a sample of step reports incrementally, from directories and from nodes."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pytest

from keepstep.client.job import RemoteJob, RequestFailed
from keepstep.dashboard import steps
from keepstep.dashboard.follower import JobStatus
from keepstep.dashboard.steps import StepHistory, sample
from keepstep.ledger.report_chunks import CHUNK_BYTES, read_chunks
from keepstep.ledger.rundir import Address
from tests.support.run_stats import compute_stats
from tests.support.step_reports import read_reports
from tests.unit.client.test_step_reports import step, write
from tests.unit.dashboard.runs import recorded_run, running_status
from tests.unit.tools.test_report import incident, trained


def history_of(folder: Path, ranks: int = 2) -> tuple[StepHistory, JobStatus]:
    snapshot = JobStatus(job=recorded_run(folder, ranks), status=running_status(ranks), connection="ended")
    history = StepHistory(snapshot, [folder])
    assert history.update(snapshot)
    return history, snapshot


@pytest.fixture
def asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Answer for each node from the directory of its name, and list the nodes asked. `down` fails."""
    nodes: list[str] = []

    def get_json(address: Address, path: str) -> Any:
        nodes.append(node := path.split("/")[3])
        if (tmp_path / node / "down").exists():
            raise RequestFailed("no answer")
        about = json.loads(unquote(path.partition("about=")[2]))
        return read_chunks(tmp_path / node, about["ranks"], about["cursors"])

    monkeypatch.setattr(steps, "get_json", get_json)
    monkeypatch.setattr(steps, "READ_BUDGET_S", math.inf)
    monkeypatch.setattr("keepstep.client.clocks.fetch", lambda *_: b"{}")
    return nodes


def live(status: dict[str, Any]) -> JobStatus:
    return JobStatus(
        job=RemoteJob(Address(url="", token="", pid=0, job="j")), status=status, connection="live"
    )


def test_sample_is_spread_and_has_the_last_rank() -> None:
    assert sample(range(3), 8) == [0, 1, 2]
    assert sample(range(2048), 4) == [0, 683, 1365, 2047]
    assert sample([1, 5], 1) == [5]


def test_figures_equal_those_of_the_report(tmp_path: Path) -> None:
    trained(tmp_path, {8: 5.0, 1500: 11.0}, steps=2000)
    history, snapshot = history_of(tmp_path)
    write(
        tmp_path,
        1,
        step(1999, 2200.0, generation=1, loss=math.inf),
        {"step": 1999, "final": True, "digest": "0"},
    )
    history.update(snapshot)
    incidents = [incident(1, 107.5, 112.5, target=8)]
    expected = compute_stats(snapshot.status, incidents, read_reports(tmp_path), 0.0)
    stats = history.stats(snapshot.status, incidents)
    for name in ("losses", "step_times_s", "stalls", "goodput", "non_finite_steps"):
        assert getattr(stats, name) == getattr(expected, name)
    assert stats.non_finite_steps == 1


def test_damaged_long_and_unfinished_lines_are_skipped(tmp_path: Path) -> None:
    long = {"step": 0, "final": True, "tensors": {"w" * 3 * CHUNK_BYTES: "0"}}
    write(
        tmp_path,
        0,
        step(0, 100.0),
        long,
        {"step": "x"},
        step(1 << 70, 1.0),
        step(5, math.nan),
        step(1, 101.0),
    )
    last = json.dumps(step(2, 102.0)) + "\n"
    with (tmp_path / "reports" / "rank-0.jsonl").open("ab", buffering=0) as file:
        file.write(b"\xff\n" + last[:20].encode())
        history, snapshot = history_of(tmp_path)
        stats = history.stats(snapshot.status, [])
        assert (list(stats.losses), stats.missing_ranks) == ([0, 1], [1])
        file.write(last[20:].encode())
    history.update(snapshot)
    assert list(history.stats(snapshot.status, []).losses) == [0, 1, 2]


def test_long_run_keeps_fewer_ranks_and_points_but_every_stall(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "MAX_ROWS", 1000)
    monkeypatch.setattr(steps, "MAX_POINTS", 100)
    trained(tmp_path, {777: 9.0}, ranks=4, steps=2000)
    history, snapshot = history_of(tmp_path, 4)
    stats = history.stats(snapshot.status, [])
    assert (history.ranks, stats.missing_ranks, stats.steps_per_point, len(stats.losses)) == (
        [3],
        [],
        20,
        100,
    )
    assert [(stall.step, stall.lost_s) for stall in stats.stalls] == [(777, 8.0)]
    assert stats.step_time_spreads[760].high == 9.0


def test_large_job_is_asked_only_for_its_sample(tmp_path: Path, asked: list[str]) -> None:
    snapshot = live(running_status(2048, 8))
    history = StepHistory(snapshot, [])
    for rank in history.ranks:
        write(tmp_path / f"node{rank // 8}", rank, step(0, 100.0, loss=rank))
    history.update(snapshot)
    assert len(asked) <= steps.MAX_FORMER_NODES + 8
    asked.clear()
    history.update(snapshot)
    assert len(asked) == 8
    spread = history.stats(snapshot.status, []).losses[0]
    assert (spread.low, spread.high) == (0, 2047)
    asked.clear()
    history.update(live(running_status(2048, 8, state="recovering", generation=1)))
    assert not asked


def test_reports_on_a_former_node_are_found_and_the_newer_generation_wins(
    tmp_path: Path, asked: list[str]
) -> None:
    write(tmp_path / "former", 0, step(0, 100.0, loss=5.0), step(1, 109.0, loss=99.0))
    write(tmp_path / "node0", 0, step(1, 102.0, generation=1, loss=4.0))
    status = running_status(2)
    status["nodes"].append({"node": "former", "state": "connected", "ranks": []})
    (tmp_path / "node1").mkdir()
    (tmp_path / "node1" / "down").touch()
    history = StepHistory(live(status), [])
    assert history.update(live(status))
    stats = history.stats(status, [])
    assert ([one.mean for one in stats.losses.values()], stats.missing_ranks) == ([5.0, 4.0], [1])


def test_file_shared_by_nodes_is_read_once(tmp_path: Path) -> None:
    write(tmp_path / "a", 0, step(0, 100.0))
    (tmp_path / "b").symlink_to("a")
    (chunk,) = read_chunks(tmp_path / "a", [0, 1], {})
    assert not read_chunks(tmp_path / "b", [0, 1], {chunk["file"]: chunk["end"]})
    with pytest.raises(ValueError, match="at most 8 ranks"):
        read_chunks(tmp_path, range(9), {})
