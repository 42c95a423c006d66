"""Incident traces match the ledger's times and follow the Trace Event Format."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli.main import run
from keepstep.core.actions import Persist
from keepstep.core.events import StateReceived
from keepstep.ledger.store import Ledger
from keepstep.tools.report.incident_trace import trace
from tests.unit.core.harness import Job, report_plan, training
from tests.unit.core.job.scheduling.test_migration import prepare, ready, vote


def killed() -> Job:
    """Return a job in which rank 1 of three dies, and worker 3 receives its state from both survivors."""
    job = training()
    job.die(1, step=7, published=6, first_evidence_s=job.now_s - 0.004)
    job.advance_time(0.02)
    job.now_s += 0.05
    for worker in (0, 2, 3):
        report_plan(job, worker, 7, course="receive" if worker == 3 else "keep")
    job.send(StateReceived(worker=3, generation=1, transfer_s=0.05, bytes=1000, sources=(0, 2)), 0.1)
    job.resume_all(step=8)
    return job


def closed_incident(job: Job, **more: Any) -> dict[str, Any]:
    [body] = job.persisted("incident_closed")
    return {**body, "state": "closed", "time_s": 1000.0, **more}


def spans(events: list[dict[str, Any]]) -> dict[str, list[tuple[str, int, int]]]:
    """Return (name, start, end) in nanoseconds by row name, in file order."""
    names = {event["tid"]: event["args"]["name"] for event in events if event["name"] == "thread_name"}
    rows: dict[str, list[tuple[str, int, int]]] = {name: [] for name in names.values()}
    for event in events:
        if event["ph"] == "X":
            start, length = round(event["ts"] * 1000), round(event["dur"] * 1000)
            rows[names[event["tid"]]].append((event["name"], start, start + length))
    return rows


def check_format(file: Mapping[str, Any]) -> None:
    """Check the format's rules for complete and flow events. Viewers drop or misplace invalid events."""
    events = file["traceEvents"]
    assert file["displayTimeUnit"] in ("ms", "ns")
    for event in events:
        assert (
            event["ph"] in "MXsf"
            and event["name"]
            and isinstance(event["args"] if event["ph"] in "MX" else {}, dict)
        )
        assert isinstance(event["pid"], int) and isinstance(event["tid"], int) and event["tid"] > 0
        if event["ph"] != "M":
            assert event["ts"] >= 0 and event.get("dur", 0) >= 0
    for name, row in spans(events).items():
        for one, start, end in row:
            for other, first, last in row:
                apart = end <= first or last <= start
                inside = (start <= first and last <= end) or (first <= start and end <= last)
                assert apart or inside, f"{name}: {one} and {other} cross"
    flows: dict[int, list[dict[str, Any]]] = {}
    for event in events:
        if event["ph"] in "sf":
            flows.setdefault(event["id"], []).append(event)
    for start, end in flows.values():
        assert (start["ph"], end["ph"], end["bp"]) == ("s", "f", "e") and start["ts"] <= end["ts"]
        for event in (start, end):
            assert any(
                span["ph"] == "X"
                and span["tid"] == event["tid"]
                and span["ts"] <= event["ts"] <= span["ts"] + span["dur"]
                for span in events
            ), "a flow event is outside every span"


def test_rows_show_victim_survivor_and_replacement_at_ledger_times() -> None:
    states = [
        {"rank": 2, "alive": True, "waited_s": 0.25, "step": 7, "phase": "STEP", "at": "train.py:3 in f"}
    ]
    incident = closed_incident(killed(), gathered={"stands": states})
    file = trace(incident)
    check_format(file)
    rows = spans(file["traceEvents"])
    assert list(rows) == ["phases", "rank 0", "rank 1", "rank 2"]
    lasted = {name: (end - start) / 1e9 for name, start, end in rows["phases"]}
    assert lasted == pytest.approx({name: s for name, s in incident["phases_s"].items() if s}, abs=1e-9)
    assert sum(lasted.values()) == pytest.approx(incident["total_s"])
    [(_, detected, _), *_] = rows["phases"]
    dead = next(row for row in rows["rank 1"] if row[0] == "worker 1 is lost")
    replacement = next(row for row in rows["rank 1"] if row[0] == "worker 3 takes over")
    assert dead[1] == detected and dead[2] == replacement[1]
    waits = next(row for row in rows["rank 2"] if row[0] == "waits for others")
    assert (waits[1], waits[2]) == (0, 250_000_000) and waits[2] == replacement[1]
    # The vote and transfer spans end at their recorded times, instead of being placed back to back.
    member = next(one for one in incident["members"] if one["worker"] == 3)
    copy = next(row for row in rows["rank 1"] if row[0] == "transfer")
    assert (copy[2] - replacement[1]) / 1e9 == pytest.approx(member["received_s"], abs=1e-8)
    assert (copy[2] - copy[1]) / 1e9 == pytest.approx(0.05, abs=1e-8) and copy[1] > waits[2] + 50_000_000
    date_s = file["otherData"]["unix_time_of_0_s"] + dead[1] / 1e9
    assert date_s == pytest.approx(1000.0 - incident["phases_s"]["detect"])


def test_arrows_start_at_the_source_ranks() -> None:
    events = trace(closed_incident(killed()))["traceEvents"]
    names = {event["tid"]: event["args"]["name"] for event in events if event["name"] == "thread_name"}
    assert [names[event["tid"]] for event in events if event["ph"] == "s"] == ["rank 0", "rank 2"]
    assert {names[event["tid"]] for event in events if event["ph"] == "f"} == {"rank 1"}
    [copy] = [event for event in events if event["name"] == "transfer" and event["args"]]
    assert copy["args"] == {"state": "1 kB", "from workers": "0, 2", "rate": "20 kB/s"}


def test_migration_shows_preparation_and_source_worker() -> None:
    job = training(spares=1)
    ready(job, prepare(job, 1))
    for worker in (0, 1, 2, 3):
        vote(job, worker)
    job.send(StateReceived(worker=3, generation=1, transfer_s=0.0005, bytes=17_400, sources=(1,)))
    job.resume_all(7)
    file = trace(closed_incident(job))
    check_format(file)
    rows = spans(file["traceEvents"])
    assert rows["rank 1"][-1][0] == "worker 3 prepares, worker 1 trains" and "worker 1, which left" in rows


def test_command_writes_trace_of_open_incident(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    job = training(spares=0)
    job.die(1, step=7, published=6)
    with Ledger(tmp_path / "ledger.sqlite") as ledger:
        for action in job.past:
            if isinstance(action, Persist) and action.kind != "end":
                ledger.append(action.kind, action.body)
    out = tmp_path / "out.json"
    assert run(["incidents", "--run", str(tmp_path), "show", "1", "--trace", str(out)]) == 0
    assert "incident 1; open it in" in capsys.readouterr().out
    check_format(json.loads(out.read_text()))
    nowhere = tmp_path / "no" / "out.json"
    assert run(["incidents", "--run", str(tmp_path), "show", "1", "--trace", str(nowhere)]) == 2
    assert capsys.readouterr().err == f"keepstep: cannot write {nowhere}: No such file or directory\n"
