"""The run directory of a long job stays within its limits, and its readers within bounded memory."""

import asyncio
import errno
import json
import math
import tracemalloc

import numpy as np
import pytest

from keepstep.agent.diagnostics import bundle
from keepstep.agent.diagnostics.worker_dump import WorkerDiagnostics
from keepstep.agent.logs import index
from keepstep.agent.logs.reader import Query, read_batch
from keepstep.agent.workers.log_files import log_path
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.client.job import status_of
from keepstep.client.ledgers import read_all
from keepstep.client.report_files import parse_entry
from keepstep.core import retention
from keepstep.dashboard import step_rows
from keepstep.dashboard.figures import notes
from keepstep.ledger.store import Ledger
from keepstep.tools.report.collect import collect_stats
from keepstep.worker.session.reports import ReportWriter
from tests.unit.client.test_step_reports import step, write
from tests.unit.dashboard.runs import recorded_run
from tests.unit.dashboard.test_steps import history_of
from tests.unit.tools.test_report import trained

LINE_BYTES = 100


def peak_bytes(work, *arguments):
    tracemalloc.start()
    try:
        work(*arguments)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def report_steps(folder, rank, steps, world_size):
    writer = ReportWriter(str(folder), rank, world_size)
    for number in steps:
        writer.add({"loss": rank})
        writer.flush(rank, number, 0)


@pytest.mark.slow
def test_memory_of_the_report_does_not_grow_with_the_ranks(tmp_path):
    peaks = []
    for ranks in (2, 16):
        trained(tmp_path / str(ranks), {}, ranks=ranks, steps=500)
        peaks.append(peak_bytes(collect_stats, recorded_run(tmp_path / str(ranks), ranks), ()))
    assert peaks[1] < 1.5 * peaks[0]


def test_report_counts_the_last_line_of_every_rank(tmp_path):
    trained(tmp_path, {}, ranks=20)
    write(tmp_path, 1, step(3, 104.0, generation=1, loss=math.nan), step(4, 105.0, generation=1, loss=-5.0))
    stats = collect_stats(recorded_run(tmp_path, 20), ())
    assert (stats.non_finite_steps, stats.losses[4].low, stats.losses[4].mean) == (1, -5.0, 13.0)


@pytest.mark.parametrize("steps", [110, 300])
def test_figures_of_too_many_steps_cover_the_newest_and_say_so(tmp_path, monkeypatch, steps):
    monkeypatch.setattr(step_rows, "MAX_STEPS", 100)
    trained(tmp_path, {}, steps=steps)
    history, snapshot = history_of(tmp_path)
    for stats in (collect_stats(snapshot.job, ()), history.stats(snapshot.status, [])):
        assert list(stats.losses) == list(range(steps - 100, steps)) and stats.goodput == 1
        assert f"Goodput, times and losses cover the steps from {steps - 100} on." in notes(stats)


@pytest.mark.parametrize(
    "values",
    [{"loss": 1e-7}, {"loss2": 3.0}, {"loss": math.inf}, {"a:1,b": 1, "loss": 2}, {"resumed": True}, {}],
)
@pytest.mark.parametrize("usual_lines", [0, 3, 255])
def test_lines_parsed_together_equal_those_parsed_singly(monkeypatch, values, usual_lines):
    other = {"step": 9, "generation": 0, "worker": 0, "time_s": 1798700000.1234567} | values
    text = "".join(json.dumps(line) + "\n" for line in [step(0, 0.1)] * usual_lines + [other] * 2)
    rows = step_rows.parse_rows(text, None, {})
    entries = [parse_entry(line.encode())[1] for line in text.splitlines()]
    monkeypatch.setattr(step_rows, "parse_entries", lambda data: filter(None, entries))
    assert rows.tobytes() == step_rows.parse_rows(text, None, {}).tobytes()


def test_interpolated_times_follow_a_clock_that_drifts_and_is_stepped():
    class Corrector:
        def correct_s(self, node, time_s, series):
            return time_s * (1 + 1e-6) + (5 if time_s > 200 else 0)

    text = "".join(json.dumps(step(number, 100.0 + number)) + "\n" for number in range(300))
    expected = [Corrector().correct_s("", 100.0 + number, 0) for number in range(300)]
    assert np.allclose(step_rows.parse_rows(text, Corrector(), {})["time_s"], expected, rtol=0, atol=1e-9)


@pytest.mark.parametrize("world_size", [1, 8, 17, 512, 2048])
def test_reports_of_a_job_take_at_most_12_gib(world_size):
    assert (
        sum(2 * retention.report_file_limit_bytes(rank, world_size) for rank in range(world_size)) <= 12 << 30
    )


def test_rank_outside_the_sample_keeps_only_its_newest_reports(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "SHARED_REPORT_BYTES", 64 * 4000)
    report_steps(tmp_path, 0, range(300), 64)
    for start in range(0, 300, 100):  # three workers in turn
        report_steps(tmp_path, 1, range(start, start + 100), 64)
    assert sum(path.stat().st_size for path in tmp_path.glob("reports/rank-1.*")) < 4000 + 2 * LINE_BYTES
    stats = collect_stats(recorded_run(tmp_path, 64), ())
    assert len(stats.losses) == 300 and (stats.losses[0].high, stats.losses[280].high) == (0, 1)
    assert any("newest reports of 1 rank" in note for note in notes(stats))


def test_dashboard_misses_no_step_when_a_file_is_set_aside(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "MAX_REPORT_FILE_BYTES", 20 * LINE_BYTES)
    report_steps(tmp_path, 0, range(10), 1)
    history, snapshot = history_of(tmp_path, 1)
    for start in range(10, 100, 10):
        report_steps(tmp_path, 0, range(start, start + 10), 1)
        history.update(snapshot)
    stats = history.stats(snapshot.status, [])
    assert list(stats.losses) == list(range(100)) and not stats.cut_ranks


@pytest.mark.parametrize(
    "read", [status_of, lambda run: read_all([run.ledger], 0.0)], ids=["status", "guarantee"]
)
def test_ledger_is_not_read_into_memory(tmp_path, read):
    run = recorded_run(tmp_path)
    with Ledger(run.ledger) as ledger:
        ledger.append_all([("note", {"about": "placement", "text": "x" * 10_000})] * 300)
    assert peak_bytes(read, run) < 500_000


@pytest.fixture
def long_log(tmp_path, monkeypatch):
    """Return an indexer that has seen a log of 1 MB grow, with limits of 64 KiB."""
    for name in ("LOG_START_BYTES", "LOG_END_BYTES", "LOG_TRIM_BYTES"):
        monkeypatch.setattr(retention, name, 64 << 10)
    monkeypatch.setattr(retention, "MAX_LOG_INDEX_BYTES", 1000)
    (tmp_path / "logs").mkdir()
    indexer = index.LogIndexer("node", LogStorage(tmp_path), lambda: [(0, 0)])
    with log_path(tmp_path, 0, "stdout").open("ab", buffering=0) as file:
        for number in range(200):
            file.write(f"{number:4999}\n".encode())
            indexer.poll()
    return indexer


def test_long_log_keeps_its_start_and_end(tmp_path, long_log):
    asyncio.run(long_log.free_space())
    assert log_path(tmp_path, 0, "stdout").stat().st_blocks * 512 <= 3 * (64 << 10)
    assert index.times_path(tmp_path, 0, "stdout").stat().st_size <= 1000
    lines = [line.text for line in read_batch(tmp_path, Query(), {}).lines]
    assert "the log was too long" in lines.pop(13)
    assert list(map(int, lines)) == [*range(13), *range(184, 200)]


def test_log_that_cannot_be_shortened_is_reported(long_log, monkeypatch, caplog):
    def unsupported(path, end):
        raise OSError(errno.EOPNOTSUPP, "not supported")

    monkeypatch.setattr(index, "free_middle", unsupported)
    asyncio.run(long_log.free_space())
    assert "it keeps growing" in caplog.text


def test_agent_keeps_its_newest_dumps_and_those_of_other_nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "KEPT_DUMPS", 2)
    bundle.node_folder(tmp_path, 1, "other").mkdir(parents=True)
    workers = WorkerDiagnostics(tmp_path)
    for number in range(1, 11):
        workers._folder(number)
        bundle.node_folder(tmp_path, number, "own").mkdir(parents=True)
        bundle.remove_old_folders(tmp_path, "own")
    names = {path.name for path in (tmp_path / "evidence").iterdir()}
    assert names == {"incident-1", "incident-9", "incident-10", "worker-9-1", "worker-10-1"}
