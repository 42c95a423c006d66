"""Logs, incidents, bundles and reports of a job whose nodes' clocks are so wrong that the raw order is too."""

from __future__ import annotations

import asyncio
import datetime
import json
import struct
import tarfile
from collections.abc import Mapping
from pathlib import Path

import pytest

from keepstep.agent.logs.reader import LogBatch, LogLine
from keepstep.cli.main import run
from keepstep.client import clocks, logs
from keepstep.client.clocks import Corrector
from keepstep.client.job import RemoteJob, RequestFailed
from keepstep.client.logs import LogStream, MergedLog
from keepstep.controller.diagnostics.clocks import ClockRecorder
from keepstep.controller.diagnostics.incidents import _body, _Incident
from keepstep.core import events as evt
from keepstep.core.detection.blame import assign_blame
from keepstep.core.network.clocks import ClockEstimate
from keepstep.core.network.summary import Summary
from keepstep.core.network.timeline import ClockHistory
from keepstep.dashboard.figures import notes
from keepstep.ledger.clocks import FILE, write_history
from keepstep.ledger.rundir import Address, RunDirectory
from keepstep.ledger.store import Ledger
from keepstep.monitor.network.clocks.tracker import ClockTracker
from keepstep.tools.report.collect import collect_stats
from tests.support.fabric import fabric_or_skip
from tests.support.fabric_probers import probers
from tests.support.skewed_prober import Skew
from tests.unit.controller.scripted import END, TOKEN, Job, ScriptedMachine, run_scenario
from tests.unit.tools.test_incident_trace import killed, spans

START_S = datetime.datetime(2026, 11, 30, 14, 30).timestamp()
OFFSETS_S = {"a": 0.0, "b": -30.0, "c": 45.0}  # by node; the nodes run workers 0, 1 and 2
NOTICE = "times are corrected to the clock of a"
Capture = pytest.CaptureFixture[str]


def ns(seconds: float) -> int:
    return round(START_S) * 10**9 + round(seconds * 1e9)


def shown_ns(node: str, at_s: float) -> int:
    return ns(at_s + OFFSETS_S[node])


def estimates(at_s: float, offsets_s: Mapping[str, float] = OFFSETS_S) -> dict[str, ClockEstimate]:
    return {
        node: ClockEstimate(ns(at_s), round(ahead_s * 1e9), 0.0, 5000) for node, ahead_s in offsets_s.items()
    }


def store_history(folder: Path, *measured: tuple[float, Mapping[str, float]]) -> None:
    history = ClockHistory()
    for at_s, offsets_s in measured or [(0, OFFSETS_S), (100, OFFSETS_S)]:
        history.add("a", estimates(at_s, offsets_s), at_s)
    write_history(folder, history.to_json())


def write_log(folder: Path, worker: int, node: str, lines: Mapping[str, int]) -> None:
    """Write a worker's output, given as raw time by text."""
    text, index = "", b""
    for line, time_ns in lines.items():
        index += struct.pack("<QQQ", len(text), len(text := f"{text}{line}\n"), time_ns)
    (folder / "logs" / f"worker-{worker}.stdout").write_text(text)
    (folder / "logs" / f"worker-{worker}.stdout.times").write_bytes(index)
    role = {"time_ns": min(lines.values()), "event": "starts", "node": node}
    (folder / "logs" / f"worker-{worker}.roles").write_text(json.dumps(role) + "\n")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A finished run with one incident. Nodes a and b shared its directory, and c left only its last lines."""
    RunDirectory(tmp_path).make()
    job = killed()
    with Ledger(tmp_path / "ledger.sqlite") as ledger:
        ledger.append("job", {"job": "j", "world_size": 3})
        for worker, node in enumerate(OFFSETS_S):
            ledger.append("note", {"about": "worker", "worker": worker, "node": node, "slot": 0})
        for kind in ("incident", "incident_closed"):
            ledger.append(kind, job.persisted(kind)[0])
        ledger.append("note", evidence())
        ledger.append("end", {"exit_code": 0, "reason": "done"})
    for worker, node in enumerate("ab"):
        write_log(tmp_path, worker, node, {str(at): shown_ns(node, at) for at in range(worker + 1, 10, 3)})
    tail = [LogLine(shown_ns("c", at), 2, "stdout", str(at), node="c").to_list() for at in (3, 6, 9)]
    RunDirectory(tmp_path).log_tail_path("c").write_text(json.dumps(tail))
    store_history(tmp_path)
    return tmp_path


def evidence() -> dict[str, object]:
    """Both ranks had waited for 2 s, but c looked 0.5 s earlier, so its rank entered the collective first."""
    worker = {"alive": True, "ended": "", "step": 7, "phase": "BACKWARD", "waited_s": 2.0}
    worker |= {"state": "S", "at": "", "stacks_from": ""}
    summaries = {
        node: {"taken_s": shown_ns(node, at_s) / 1e9, "workers": [{**worker, "rank": rank, "worker": rank}]}
        for node, rank, at_s in (("a", 0, 10.0), ("c", 2, 9.5))
    }
    case = _Incident(incident=1, generation=0, cause="death", reason="", nodes=frozenset(), victims=[])
    return _body(case, list(summaries), summaries, assign_blame([], {}))


def order(capsys: Capture, *arguments: object) -> tuple[str, str]:
    """Return the joined texts of the lines that `keepstep logs` prints, and its notices."""
    assert run(["logs", *map(str, arguments)]) == 0
    output = capsys.readouterr()
    return "".join(line.split()[-1] for line in output.out.splitlines()), output.err


def test_logs_are_merged_and_shown_by_corrected_time(folder: Path, capsys: Capture) -> None:
    stored = {path: path.read_bytes() for path in (folder / "logs").iterdir()}
    assert run(["logs", str(folder)]) == 0
    output = capsys.readouterr()
    assert output.out.splitlines() == [f"14:30:0{at}.000 [worker {(at - 1) % 3}] {at}" for at in range(1, 10)]
    assert output.err.count(NOTICE) == 1 and "off by" not in output.err
    assert stored == {path: path.read_bytes() for path in stored}


def test_since_and_follow_use_corrected_times(folder: Path, capsys: Capture) -> None:
    assert order(capsys, folder, "--since", "2026-11-30T14:30:05")[0] == "56789"
    # The saved lines of other nodes follow the local ones.
    assert order(capsys, folder, "-f", "--since", "2026-11-30T14:30:04")[0] == "457869"


def test_run_without_a_usable_history_has_raw_times(folder: Path, capsys: Capture) -> None:
    (folder / FILE).write_text('{"reference": "a", "hos')
    texts, notices = order(capsys, folder)
    assert texts == "258147369" and "times are not corrected" in notices
    (folder / FILE).unlink()
    texts, notices = order(capsys, folder)
    assert texts == "258147369" and "corrected" not in notices


def test_node_without_an_estimate_is_named(folder: Path, capsys: Capture) -> None:
    store_history(folder, (0, {"a": 0, "b": -30}))
    texts, notices = order(capsys, folder)
    assert texts == "124578369" and notices.count("the times of c are not corrected") == 1


def test_lines_keep_their_order_when_a_clock_is_set_back(folder: Path, capsys: Capture) -> None:
    before, after = {**OFFSETS_S, "b": 20}, {**OFFSETS_S, "b": 0}
    store_history(folder, (0, before), (4, before), (6, after), (100, after))
    write_log(folder, 1, "b", {"2": ns(22), "8": ns(8), "x": ns(23)})
    write_log(folder, 0, "a", {"1": ns(1), "7": ns(7), "w": ns(22), "y": ns(24)})
    texts, notices = order(capsys, folder)
    assert texts == "1236789wxy"
    assert "the times of b around 2026-11-30 14:30:02 may be off by 20.00 s" in notices


def shared_stream(*, fails: bool = False) -> LogStream:
    """Return what a node reads from a directory that it shares, in raw order."""
    lines = [
        LogLine(shown_ns(node, at), "abc".index(node), "stdout", str(at), node=node)
        for at, node in enumerate("abcabc")
    ]

    def read(cursors: dict[str, int]) -> LogBatch:
        if cursors:
            raise RequestFailed("it is gone")
        return LogBatch(sorted(lines, key=lambda line: line.time_ns), {"0.stdout": 1}, fails)

    return LogStream("a", read)


def test_held_lines_of_a_failing_node_are_shown_once(folder: Path) -> None:
    merged = MergedLog([shared_stream(), shared_stream(fails=True)], Corrector(RunDirectory(folder), print))
    assert [line.text for line in merged.lines()] == list("012345")
    merged = MergedLog([shared_stream(fails=True), shared_stream()], Corrector(RunDirectory(folder), print))
    assert [line.text for line in merged.lines()] == list("012345")


def test_reordering_has_a_memory_limit_and_reports_it(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "MAX_HELD_BYTES", 1)
    notices: list[str] = []
    merged = MergedLog([shared_stream()], Corrector(RunDirectory(folder), notices.append))
    assert len(list(merged.lines())) == 6 and "out of order" in notices[-1]


def test_history_that_appears_later_is_picked_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clocks, "REFRESH_INTERVAL_S", 0)
    corrector = Corrector(RunDirectory(tmp_path), print)
    assert corrector.correct("c", ns(50)) == ns(50)
    store_history(tmp_path)
    corrector.refresh()
    assert corrector.correct("c", ns(50)) == ns(5)


def test_incident_shows_when_each_rank_began_to_wait(folder: Path, capsys: Capture) -> None:
    assert run(["incidents", "show", "1", "--run", str(folder)]) == 0
    text = capsys.readouterr().out
    assert "on a: step 7, phase backward, waited 2.000 s since 14:30:08.000" in text
    assert "on c: step 7, phase backward, waited 2.000 s since 14:30:07.500" in text
    assert NOTICE in text
    assert run(["incidents", "show", "1", "--run", str(folder), "--trace", str(folder / "trace")]) == 0
    trace = json.loads((folder / "trace").read_text())
    starts_ns = {
        row: start
        for row, found in spans(trace["traceEvents"]).items()
        for name, start, _ in found
        if "waits" in name
    }
    assert starts_ns["rank 0"] - starts_ns["rank 2"] == 500_000_000
    assert trace["otherData"]["clocks"] == NOTICE


def test_bundle_has_raw_and_corrected_times_of_collectives(folder: Path, capsys: Capture) -> None:
    node = folder / "evidence/incident-1/c"
    (node / "worker-2").mkdir(parents=True)
    (node / "node.json").write_text("{}")
    (node / "worker-2/collectives.json").write_text(json.dumps([{"calls": [{"entered_s": START_S + 52.5}]}]))
    assert run(["incidents", "bundle", "1", "--run", str(folder), "--out", str(folder / "out")]) == 0
    assert NOTICE in capsys.readouterr().out
    with tarfile.open(folder / "out") as archive:
        files = {one.name: file.read() for one in archive if (file := archive.extractfile(one))}
    assert b"since 14:30:07.500" in files["incident-1/README.txt"]
    assert json.loads(files["incident-1/c/worker-2/collectives.json"])[0]["calls"] == [
        {"entered_s": START_S + 52.5, "corrected_entered_s": START_S + 7.5}
    ]


def test_report_sees_no_stall_when_a_rank_moves_to_a_fast_clock(folder: Path) -> None:
    lines = [
        {
            "step": step,
            "generation": step // 10,
            "worker": worker,
            "time_s": shown_ns("abc"[worker], step) / 1e9,
        }
        for step, worker in enumerate([0] * 10 + [2] * 10)
    ]
    (folder / "reports/rank-0.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    stats = collect_stats(RunDirectory(folder), ())
    assert max(stats.step_times_s.values()) == 1.0 and stats.span_s == 19
    assert "Times are corrected to the clock of a." in notes(stats)


def record(folder: Path, *summaries: Summary) -> None:
    async def main() -> None:
        recorder = ClockRecorder(folder)
        for summary in summaries:
            recorder.add(summary)
        await recorder.close()

    asyncio.run(main())


def test_controller_continues_the_history_after_a_failover(tmp_path: Path) -> None:
    record(tmp_path, Summary())
    assert not (tmp_path / FILE).exists()
    record(tmp_path, Summary(reference="a", clocks=estimates(0)), Summary(reference="a", clocks=estimates(2)))
    successor = tmp_path / "controller-2-b"
    successor.mkdir()
    record(successor, Summary(reference="b", clocks=estimates(-20, {"b": 0, "c": 75})))
    corrector = Corrector(RunDirectory(successor), print)
    assert {corrector.correct(node, shown_ns(node, 1)) for node in "abc"} == {shown_ns("b", 1)}


def test_unwritable_history_is_reported_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / FILE).parent.touch()
    record(tmp_path, Summary(reference="a", clocks=estimates(0)))
    assert caplog.text.count("cannot write") == 1


def test_remote_client_gets_the_history_from_the_controller(tmp_path: Path) -> None:
    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        assert await job.request("GET", "/api/clock-history") == (200, {})
        store_history(job.controller.run_dir)
        remote = RemoteJob(Address(url=job.server.url, token=TOKEN, pid=0, job=""))
        corrector = await asyncio.to_thread(Corrector, remote, print)
        assert corrector.correct("c", ns(50)) == ns(5)
        await job.request("POST", "/api/stop", body=b"{}")

    run_scenario(tmp_path, ScriptedMachine({evt.StopRequested: END}), scenario)


@pytest.mark.slow
def test_real_probes_put_the_logs_in_order(folder: Path, capsys: Capture) -> None:
    skews = {node: Skew(offset_ns=round(ahead_s * 1e9)) for node, ahead_s in OFFSETS_S.items()}
    tracker = ClockTracker("a")
    with fabric_or_skip(list(skews)) as net, probers(net, skews=skews) as fleet:
        while tracker.reference != "a" or len(tracker.estimates()) < len(skews):
            assert fleet.window < 200, "the clocks were never estimated"
            tracker.update(fleet.step(trace=False))
    (folder / FILE).unlink()
    record(folder, Summary(reference=tracker.reference, clocks=tracker.estimates()))
    now_ns = tracker.estimates()["a"].at_ns
    for worker, node in enumerate(skews):
        times_ns = {str(at): skews[node](now_ns + at * 10**9) for at in range(worker, 6, 3)}
        write_log(folder, worker, node, times_ns)
    assert order(capsys, folder)[0] == "012345"
