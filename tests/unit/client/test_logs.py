"""Tests of `keepstep logs`: time parsing, formatting, merging and errors."""

from __future__ import annotations

import datetime
import json
from pathlib import Path

import pytest

from keepstep.agent.logs.reader import LogBatch, LogLine
from keepstep.cli.commands.logs import format_line
from keepstep.cli.main import run
from keepstep.client import log_follower
from keepstep.client.job import RequestFailed
from keepstep.client.log_query import parse_since
from keepstep.client.logs import LogStream, MergedLog
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger

NOW_S = datetime.datetime(2026, 11, 30, 14, 30).timestamp()


@pytest.mark.parametrize(
    ("text", "before_s"),
    [
        ("30s", 30),
        ("10m", 600),
        ("2h", 7200),
        ("1d", 86400),
        ("14:00", 1800),
        ("15:00", 84600),
        ("2026-11-30T14:29:30", 30),
    ],
)
def test_since_accepts_relative_and_absolute_times(text: str, before_s: float) -> None:
    assert parse_since(text, NOW_S) == int((NOW_S - before_s) * 1e9)


@pytest.mark.parametrize("text", ["", "yesterday", "10", "25:00", "-5m"])
def test_invalid_since_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="--since"):
        parse_since(text, NOW_S)


def test_line_shows_time_and_origin() -> None:
    at = int(NOW_S * 1e9) + 250_000_000
    assert (
        format_line(LogLine(at, 7, "stdout", "loss 1", 2, 1))
        == "14:30:00.250 [rank 2 | worker 7 | gen 1] loss 1"
    )
    assert format_line(LogLine(at, 7, "stderr", "imports")) == "14:30:00.250 [worker 7] imports"
    assert (
        format_line(LogLine(at, 7, "", "worker 7 ended", note=True)) == "14:30:00.250 --- worker 7 ended ---"
    )


def test_several_nodes_are_merged_by_time() -> None:
    merged = MergedLog([source(0, [1, 4, 5]), source(1, [2, 3, 6])])
    assert [line.text for line in merged.lines()] == list("123456")


def source(worker: int, *batches: list[int] | None) -> LogStream:
    """Return a node's stream whose batches have lines at these times. None is a failed read."""
    answers = iter(batches)

    def read(cursors: dict[str, int]) -> LogBatch:
        if (times := next(answers)) is None:
            raise RequestFailed("it is gone")
        lines = [LogLine(time, worker, "stdout", str(time)) for time in times]
        return LogBatch(lines, {f"{worker}.stdout": max(times, default=0)}, False)

    return LogStream("n", read)


def test_shared_run_directory_yields_each_line_once() -> None:
    merged = MergedLog([source(0, [1, 2], [3, 4], None), source(0, [1, 2, 3], [4], [5, 6])])
    assert [line.text for line in merged.lines()] == list("12")
    assert merged.cursors() == {"0.stdout": 2}, "the other stream is already at line 3"
    assert [line.text for line in merged.lines()] == list("34")
    assert [line.text for line in merged.lines()] == list("56"), (
        "the other stream takes over from the failed one"
    )


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    with Ledger(tmp_path / "ledger.sqlite") as ledger:
        ledger.append("job", {"job": "j", "world_size": 2})
        ledger.append("generation", {"number": 0, "ranks": [0, 1]})
        for worker in (0, 1):
            ledger.append("note", {"about": "worker", "worker": worker, "node": "n0", "slot": worker})
        ledger.append("end", {"exit_code": 0, "reason": "done"})
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "worker-0.stdout").write_text("hello\nlast line")
    return tmp_path


def test_finished_job_shows_last_line_and_follow_exits(
    run_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for arguments in (["logs", str(run_dir)], ["logs", "-f", "--run", str(run_dir)]):
        assert run(arguments) == 0
        assert [line[13:] for line in capsys.readouterr().out.splitlines()] == [
            "[worker 0] hello",
            "[worker 0] last line",
        ]


def test_warns_about_logs_on_other_nodes(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The warning covers every node that had a worker, not only those with a rank at the end."""
    with Ledger(run_dir / "ledger.sqlite") as ledger:
        for worker in (2, 3):
            ledger.append("note", {"about": "worker", "worker": worker, "node": f"n{worker}", "slot": 0})
    assert run(["logs", str(run_dir)]) == 0
    output = capsys.readouterr()
    assert "hello" in output.out
    assert "missing the logs of n2, n3, " in output.err and output.err.count("\n") == 1
    assert run(["logs", str(run_dir), "--node", "n3"]) == 0
    assert "missing the logs of n3, " in capsys.readouterr().err


def test_saved_last_lines_of_remote_nodes_are_shown_with_warning(
    run_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Ledger(run_dir / "ledger.sqlite") as ledger:
        for worker in (2, 3):
            ledger.append("note", {"about": "worker", "worker": worker, "node": f"n{worker}", "slot": 0})
    lines = [
        LogLine(int(at * 1e9), 2, "stdout", f"at {at}", 1, 0, "n2").to_list() for at in (NOW_S, NOW_S + 60)
    ]
    RunDirectory(run_dir).log_tail_path("n2").write_text(json.dumps(lines))
    for follow in ([], ["-f"]):
        assert run(["logs", *follow, "--run", str(run_dir)]) == 0
        output = capsys.readouterr()
        assert output.out.count("[rank 1 | worker 2 | gen 0] at ") == 2 and "hello" in output.out
        partly, wholly = output.err.splitlines()
        assert (
            "only the last lines of n2 are available here" in partly and "missing the logs of n3, " in wholly
        )
    for options, count in (
        (["--rank", "0"], 0),
        (["--rank", "1"], 2),
        (["--since", "2026-11-30T14:30:30"], 1),
    ):
        assert run(["logs", *options, "--run", str(run_dir)]) == 0
        assert capsys.readouterr().out.count("worker 2") == count
    assert run(["logs", "--node", "n3", "--run", str(run_dir)]) == 0
    output = capsys.readouterr()
    assert "worker 2" not in output.out and "n2" not in output.err


@pytest.fixture
def node_dir(tmp_path: Path) -> Path:
    """The run directory of a node that has an agent but no controller."""
    logs = tmp_path / "keepstep-runs" / "j" / "logs"
    logs.mkdir(parents=True)
    (logs / "worker-4.stdout").write_text("of node n1\n")
    roles = [{"event": "starts", "node": "n1"}, {"event": "plays", "rank": 1, "generation": 0}]
    (logs / "worker-4.roles").write_text("".join(json.dumps({"time_ns": 1, **role}) + "\n" for role in roles))
    return logs.parent


def test_logs_can_be_read_from_a_node_run_directory(
    node_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(node_dir.parent.parent)
    for arguments in ([str(node_dir)], ["--run", str(node_dir)], [], ["--rank", "1", "--node", "n1"]):
        assert run(["logs", *arguments]) == 0
        output = capsys.readouterr()
        assert output.out.endswith("of node n1\n") and not output.err
    for arguments, message in (
        (["--rank", "2"], "no logs of rank 2"),
        (["--node", "n0"], "no logs of node n0, only those of n1"),
        (["-f"], "keepstep logs -f --join"),
    ):
        assert run(["logs", *arguments]) == 2
        output = capsys.readouterr()
        assert message in output.err and output.err.count("\n") == 1 and not output.out


def test_follow_exits_when_job_died_with_its_controller(
    run_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (run_dir / "ledger.sqlite").unlink()
    with Ledger(run_dir / "ledger.sqlite") as ledger:
        ledger.append("job", {"job": "j", "world_size": 2})
    monkeypatch.setattr(log_follower, "DEAD_JOB_TIMEOUT_S", 0.0)
    assert run(["logs", "-f", str(run_dir)]) == 1
    output = capsys.readouterr()
    assert "hello" in output.out
    away, gone = output.err.splitlines()
    assert "the controller is unavailable" in away and "no end was recorded" in gone


def test_unknown_rank_or_node_is_rejected(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for arguments, message in (
        (["--rank", "2"], "there is no rank 2"),
        (["--node", "x"], "there is no node x"),
    ):
        assert run(["logs", str(run_dir), *arguments]) == 2
        output = capsys.readouterr().err
        assert message in output and output.count("\n") == 1
