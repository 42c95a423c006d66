"""Output of `keepstep status` and `keepstep incidents` for a finished job, from its ledger alone."""

from __future__ import annotations

import json
import os
import re
import sqlite3
import sys
from pathlib import Path

import pytest

from keepstep.cli.main import run
from keepstep.client.views.incident import blame_finding, format_incident
from keepstep.core.actions import Persist
from keepstep.core.events import (
    AgentJoined,
    Progressed,
    RecoveryPlanned,
    Resumed,
    StateReceived,
    StopRequested,
    Ticked,
    WorkerExited,
    WorkerIdle,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.store import Ledger
from tests.unit.core.harness import training
from tests.unit.core.job.scheduling.test_migration import prepare, ready, vote

ERASE_LINE, SHOW_CURSOR = b"\x1b[2K", b"\x1b[?25h"  # standard since the VT220


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    """A run directory with the ledger that `JobMachine` writes when one rank is killed."""
    machine = JobMachine(JobConfig(world_size=2, spares=1, job="sample-job"))
    events = [
        (0.0, AgentJoined(node="a", slots=3)),
        *((1.0, WorkerIdle(worker=number, readiness="warm")) for number in range(3)),
        (5.0, Ticked()),
        (6.0, Progressed(worker=0, generation=0, step=9, published=9)),
        (10.0, WorkerExited(worker=1, status=-9, step=9, published=9, first_evidence_s=9.75)),
        (10.5, Ticked()),
        *(
            (
                11.0,
                RecoveryPlanned(
                    worker=number,
                    generation=1,
                    target=9,
                    course="keep",
                    reason="no rank committed step 10",
                    connect_s=0.125,
                    vote_s=0.0625,
                ),
            )
            for number in (0, 2)
        ),
        *((12.0, Resumed(worker=number, generation=1, step=10)) for number in (0, 2)),
        (20.0, StopRequested(signal="SIGTERM", hard=True)),
        *((21.0, WorkerExited(worker=number, status=-9)) for number in (0, 2, 3)),
        (60.0, Ticked()),
    ]
    with Ledger(tmp_path / "ledger.sqlite") as ledger:
        for now_s, event in events:
            for action in machine.step(event, now_s):
                if isinstance(action, Persist):
                    ledger.append(action.kind, action.body)
    return tmp_path


def test_incident_list_shows_duration_and_lost_steps(
    run_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["incidents", "--run", str(run_dir)]) == 0
    output = capsys.readouterr().out
    assert "rank 1 was killed by SIGKILL at step 9\n" in output
    assert "restored from live copies in 2.25 s: 0 steps lost, 1 recomputed, exact" in output


def test_incident_details_include_timeline_bars(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["incidents", "show", "1", "--verbose", "--run", str(run_dir)]) == 0
    lines = capsys.readouterr().out.splitlines()
    bars = {line.split()[0]: line for line in lines if "█" in line}
    assert "0.2500" in bars["detect"] and "0.1250" in bars["connect"] and "0.0625" in bars["vote"]
    assert bars["detect"].count("█") > bars["connect"].count("█") > bars["vote"].count("█")
    text = "\n".join(lines)
    assert "decision    generation 1: rank 1 to worker 2" in text
    assert "no rank committed step 10" in text and "total" in text and "2.250 s" in text


def test_incident_details_need_no_design_terms(
    run_dir: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KEEPSTEP_VERBOSE")
    assert run(["incidents", "show", "1", "--run", str(run_dir)]) == 0
    text = capsys.readouterr().out
    assert "outcome     restored from live copies in 2.25 s: 0 steps lost, 1 recomputed, exact\n" in text
    assert not re.findall("generation|committed|death|decision|plan", text)


@pytest.mark.parametrize(
    ("cause", "kind", "text", "is_shown"),
    [
        ("death", "failure", "rank 1 died", False),
        ("death", "outsider", "rank 1 had not entered all_reduce #4; its process had died", False),
        ("death", "failure", "rank 1 died; before that, rank 0 had not entered all_reduce #4", True),
        ("suspicion", "outsider", "rank 1 had not entered all_reduce #4", True),
    ],
)
def test_blame_is_shown_unless_it_repeats_the_failure(
    cause: str, kind: str, text: str, is_shown: bool
) -> None:
    incident = {"victims": [{"rank": 1, "cause": cause}], "blame": {"kind": kind, "ranks": [1], "text": text}}
    assert blame_finding(incident) == (text if is_shown else "")


def test_model_building_is_not_drawn_as_connecting() -> None:
    """The survivor waits in the connect phase while a warm spare builds its model."""
    members = [
        {"worker": 0, "rank": 0, "connect_s": 3.0, "vote_s": 0.5, "voted_s": 3.5, "resumed_s": 4.0},
        {"worker": 2, "rank": 1, "connect_s": 0.5, "vote_s": 0.5, "voted_s": 3.5, "resumed_s": 4.0},
    ]
    incident = {"number": 1, "state": "closed", "resolution": "rebuilt", "members": members}
    text = format_incident(
        {**incident, "phases_s": {"connect": 3.0, "vote": 0.5, "resume": 0.5}, "total_s": 4.0}
    )
    drawn = {line.split()[1]: line.split()[3] for line in text.splitlines() if line.startswith("  rank ")}
    assert drawn == {"0": 36 * "c" + 6 * "v" + 6 * "-", "1": 30 * "." + 6 * "c" + 6 * "v" + 6 * "-"}
    assert "to do       none for training" in text


def test_planned_migration_is_not_shown_as_a_failure() -> None:
    job = training(spares=1)
    ready(job, prepare(job, 1))
    for worker in (0, 1, 2, 3):
        vote(job, worker)
    job.send(StateReceived(worker=3, generation=1, transfer_s=0.5, bytes=17_400, sources=(1,)))
    job.resume_all(7)
    [body] = job.persisted("incident_closed")
    text = format_incident({**body, "state": "closed", "time_s": 0.0})
    assert "cause       planned migration" in text and "copied      17.4 kB of state at the switch" in text
    assert "plan        all ranks switched after 6 committed steps" in text
    assert "    rank 1: worker 1 -> 3: hot" in text and "10 B pre-copied in 0.100 s" in text
    [source] = [line for line in text.splitlines() if line.startswith("  worker 1 ")]
    assert "left" in source
    for wrong in ("{", "?", "SIGKILL", "failed", "blame", "before the decision"):
        assert wrong not in text, text


def test_list_and_show_print_the_same_json(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["incidents", "--json", "--run", str(run_dir)]) == 0
    listed = json.loads(capsys.readouterr().out)
    assert run(["incidents", "--run", str(run_dir), "show", "1", "--json"]) == 0
    assert listed == [json.loads(capsys.readouterr().out)]
    assert list(listed[0]["phases_s"]) and listed[0]["state"] == "closed"


def test_unknown_incident_is_rejected(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["incidents", "show", "2", "--run", str(run_dir)]) == 2
    assert "no incident 2" in capsys.readouterr().err


def test_status_of_finished_job_comes_from_ledger(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["status", str(run_dir), "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert status["live"] is False and status["state"] == "failed" and status["exit_code"] == 143
    assert [(one["rank"], one["worker"], one["slot"]) for one in status["workers"]] == [(0, 0, 0), (1, 2, 2)]
    assert status["incidents"] == 1 and status["generation"] == 1
    assert run(["status", str(run_dir)]) == 0
    assert re.search(r"ended with exit code 143 after \d+\.\d s: stopped by SIGTERM", capsys.readouterr().out)


def test_status_watch_redraws_in_place_on_a_terminal(run_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, follower = os.openpty()
    monkeypatch.setenv("TERM", "xterm")
    with os.fdopen(follower, "w") as terminal:
        monkeypatch.setattr(sys, "stdout", terminal)
        assert run(["status", "--watch", str(run_dir)]) == 0
        shown = b""
        while SHOW_CURSOR not in shown:
            shown += os.read(leader, 4096)
    os.close(leader)
    assert b"sample-job" in shown and b"ended with exit code 143" in shown
    assert ERASE_LINE in shown, "the table is redrawn in place"


def test_status_falls_back_to_ledger_when_address_is_stale(
    run_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A killed controller leaves controller.json behind, and its PID may have been reused."""
    (run_dir / "token").write_text("t")
    address = {"url": "http://127.0.0.1:9", "job": "sample-job", "pid": 1, "token_file": "token"}
    (run_dir / "controller.json").write_text(json.dumps(address))
    assert run(["status", str(run_dir), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["live"] is False


def test_bundle_reports_where_missing_diagnostics_are(
    run_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = [
        {"node": "a", "folder": "evidence/incident-1/a"},
        {"node": "b"},
        {"node": "c", "error": "too late"},
    ]
    with Ledger(run_dir / "ledger.sqlite") as ledger:
        ledger.append("note", {"about": "evidence", "incident": 1, "nodes": nodes})
    assert run(["incidents", "bundle", "1", "--run", str(run_dir), "--out", str(run_dir / "out.tar.gz")]) == 0
    output = capsys.readouterr().out.splitlines()
    assert output[1:] == [
        "  missing a: its diagnostics are on that node, in evidence/incident-1/a/ of its run directory",
        "  missing b: its diagnostics are on that node, in evidence/incident-1/b/ of its run directory",
        "  missing c: it saved no diagnostics (too late)",
    ]


def test_kernel_messages_are_listed_under_their_node(
    run_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    kernel_lines = [
        f"2026-11-30 22:51:{second} NVRM: Xid (PCI:0000:3b:00): {second}, a test" for second in range(40, 46)
    ]
    nodes = [
        {"node": "a", "folder": "evidence/incident-1/a", "notable": kernel_lines},
        {"node": "b", "folder": "evidence/incident-1/b", "notable": []},
    ]
    with Ledger(run_dir / "ledger.sqlite") as ledger:
        ledger.append("note", {"about": "evidence", "incident": 1, "nodes": nodes})
    assert run(["incidents", "show", "1", "--run", str(run_dir)]) == 0
    lines = capsys.readouterr().out.splitlines()
    place = lines.index("    a: evidence/incident-1/a/")
    assert lines[place + 1 : place + 6] == [f"      kernel: {line}" for line in kernel_lines[1:]], (
        "the newest five"
    )
    assert lines[place + 6] == "    b: evidence/incident-1/b/"


def test_verify_reports_first_altered_entry(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["incidents", "--verify", "--run", str(run_dir)]) == 0
    assert "hash chain verified" in capsys.readouterr().err
    db = sqlite3.connect(run_dir / "ledger.sqlite")
    db.execute("DROP TRIGGER entries_are_never_changed")
    db.execute("UPDATE entries SET body = '{}' WHERE sequence = 3")
    db.commit()
    db.close()
    assert run(["incidents", "--verify", "--run", str(run_dir)]) == 1
    assert "entry 3 (note) was altered" in capsys.readouterr().err


def test_newer_ledger_is_rejected_in_one_line(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    db = sqlite3.connect(run_dir / "ledger.sqlite")
    db.execute("PRAGMA user_version = 9")
    db.close()
    script = run_dir / "train.py"
    script.write_text("")
    for command in (
        ["status", str(run_dir)],
        ["incidents", "--run", str(run_dir)],
        ["run", "--log-dir", str(run_dir), str(script)],
    ):
        assert run(command) == 2
        kernel_lines = capsys.readouterr().err
        assert "newer Keepstep" in kernel_lines and kernel_lines.count("\n") == 1


def test_later_entries_are_merged_into_the_incident() -> None:
    book = IncidentIndex()
    book.add("incident", {"number": 1, "reason": "r", "phases_s": {"detect": 0.5}}, 10.0)
    book.add("incident_phase", {"number": 1, "phases_s": {"decide": 0.25}}, 11.0)
    assert book.newest() == {
        "number": 1,
        "state": "open",
        "time_s": 10.0,
        "reason": "r",
        "phases_s": {"detect": 0.5, "decide": 0.25},
    }
    book.add("incident_closed", {"number": 1, "total_s": 2.0}, 12.0)
    book.add("note", {"number": 7}, 12.0)
    assert book.count() == 1 and book.all()[0]["state"] == "closed" and book.all()[0]["total_s"] == 2.0
