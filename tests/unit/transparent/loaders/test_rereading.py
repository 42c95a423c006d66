"""Every kind of source estimates the data that its restore reads again, and shows the progress of that."""

import hashlib
import itertools
import queue
import threading
import time
from types import SimpleNamespace

import pytest
from torch.utils.data import DataLoader, IterableDataset

from keepstep.core.events import RereadingEstimated, RereadingProgressed
from keepstep.transparent.loaders import rereading
from keepstep.transparent.loaders.prefetching.prefetcher import METHODS, Prefetcher
from keepstep.transparent.loaders.rereading import Meter, Rereading
from tests.unit.transparent.loaders.restoring import capture, patched, restored

SAMPLE_S = 0.005
COUNT = 40


@pytest.fixture
def sent(monkeypatch):
    events = []
    monkeypatch.setattr(rereading, "_reporter", None)
    monkeypatch.setattr(rereading, "MIN_PAUSE_S", 1e-6)
    monkeypatch.setattr(rereading, "MIN_REPORTED_S", 0.0)
    rereading.forget_estimates()
    rereading.report_to(events.append, worker=7, rank=0, world_size=1)
    return events


@pytest.fixture
def now(monkeypatch):
    clock = SimpleNamespace(s=0.0)
    monkeypatch.setattr(rereading, "time", SimpleNamespace(monotonic=lambda: clock.s))
    monkeypatch.setattr(rereading, "_reporter", None)
    rereading.forget_estimates()
    return clock


def hashes():
    digest = hashlib.sha256()  # native, so this generator cannot be copied
    while True:
        time.sleep(SAMPLE_S)
        digest.update(b"more")
        yield {"x": digest.digest()[0]}


class Hashes(IterableDataset):
    def __iter__(self):
        return hashes()


def workers(tmp_path):
    return iter(DataLoader(Hashes(), num_workers=1))


def stream(tmp_path):
    datasets = pytest.importorskip("datasets")
    return iter(datasets.IterableDataset.from_generator(hashes))


def parquet_file(tmp_path):
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    parquet.write_table(arrow.table({"x": range(100)}), tmp_path / "rows")
    return parquet.ParquetFile(tmp_path / "rows").iter_batches(batch_size=1)


def arrow_stream(tmp_path):
    arrow = pytest.importorskip("pyarrow")
    table = arrow.table({"x": range(100)})
    with arrow.ipc.new_stream(tmp_path / "rows", table.schema) as writer:
        writer.write_table(table, max_chunksize=1)
    return arrow.ipc.open_stream(arrow.OSFile(str(tmp_path / "rows")))


@pytest.mark.parametrize(
    ("start", "name", "least_s"),
    [
        (workers, "the DataLoader of Hashes", 0.8 * COUNT * SAMPLE_S),
        (stream, "a streaming dataset", 0.5 * COUNT * SAMPLE_S),
        (parquet_file, "a Parquet file", 0),
        (arrow_stream, "an Arrow stream", 0),
    ],
)
def test_source_gives_an_estimate_and_shows_its_progress(tmp_path, sent, start, name, least_s):
    with patched():
        source = start(tmp_path)
        list(itertools.islice(source, COUNT))
        capture(source)
        rereading._reporter.next_estimate_s = 0.0
        assert rereading.take_estimate_s() > least_s
        [estimate] = sent
        assert (estimate.worker, estimate.source) == (7, name)

        copy, doubt = restored(source)
        first, *_, last = [event for event in sent if isinstance(event, RereadingProgressed)]
        assert (first.source, first.done, first.total, first.is_over) == (name, 0, COUNT, False)
        assert (last.done, last.is_over, doubt) == (COUNT, True, None)
        rereading.forget_estimates()
        capture(copy)
        assert rereading.take_estimate_s() > 0, "a replacement knows the time for a second failure"


def test_loader_whose_thread_keeps_up_is_estimated_by_its_cpu_time():
    class Loader:
        pass

    def compute():
        while time.thread_time() < 0.1:
            pass
        done.put(None)
        end.wait()

    done, end, loader = queue.Queue(), threading.Event(), Loader()
    thread = threading.Thread(target=compute)
    thread.start()
    try:
        done.get()
        prefetcher = Prefetcher(lambda: loader, METHODS[0])
        prefetcher.threads[id(thread)] = thread
        prefetcher.log.save(dict)
        for _ in range(10):
            prefetcher.pace.add(time.monotonic())
            prefetcher.log.add(1)
        assert prefetcher.rereading().seconds >= 0.1
    finally:
        end.set()
        thread.join()


def test_sources_in_the_rank_add_up_and_workers_read_meanwhile(now):
    rereading.report_to(lambda event: None, worker=0, rank=0, world_size=1)
    estimates = [Rereading(3.0, "a"), Rereading(4.0, "b"), Rereading(5.0, "c", is_parallel=True)]
    for estimate in estimates:
        rereading.note(estimate, estimate)
    assert rereading.take_estimate_s() == 7
    assert rereading.take_estimate_s() == 0


def test_rank_of_a_large_job_reports_a_growing_estimate_rarely_and_in_its_turn(now):
    times_s = []
    rereading.report_to(lambda event: times_s.append(now.s), worker=0, rank=500, world_size=2000)
    for now.s in range(86_400):
        rereading.note(now, Rereading(now.s, "a"))
        rereading.take_estimate_s()
    assert 10 < len(times_s) < 60
    assert {time_s % 100 for time_s in times_s} == {25}


def test_negligible_estimate_is_reported_only_to_withdraw_an_earlier_one(now):
    events = []
    rereading.report_to(events.append, worker=0, rank=0, world_size=2)
    for now.s, seconds in enumerate([0.5, 1.5, 9.0, 9.1, 0.5, 0.6]):
        rereading.note(now, Rereading(seconds, "a"))
        rereading.take_estimate_s()
    assert events == [RereadingEstimated(worker=0, seconds=seconds, source="a") for seconds in (9.0, 0.0)]


def test_meter_reports_only_progress_and_at_the_pace_of_the_jobs_size(now):
    events = []
    rereading.report_to(events.append, worker=0, rank=0, world_size=2000)
    with Meter("a", 100) as meter:
        for now.s in range(60):
            meter.show(min(now.s, 25))
            with Meter("a part of a", 5):
                pass
    assert [(event.done, event.is_over) for event in events] == [
        (0, False),
        (10, False),
        (20, False),
        (25, True),
    ]
