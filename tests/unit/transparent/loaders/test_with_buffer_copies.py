"""A loader with a buffer continues from a copy of it, and reads more again if that is gone."""

import collections
import itertools
import json
import random
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from keepstep.transparent import loaders
from keepstep.transparent.loaders import checkpoints, progress, restartable, worker
from keepstep.transparent.undo.tracker import tracker
from tests.unit.transparent.loaders.agents import eager_copies
from tests.unit.transparent.loaders.restoring import patched, restored

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:This DataLoader will create")]
ROWS, BUFFER, POSITION, COMPARED = 1200, 20, 200, 60


@pytest.fixture
def agents(monkeypatch):
    monkeypatch.setattr(checkpoints, "MAX_BYTES", 4096)
    monkeypatch.setattr(restartable.RestartableIterator, "tries_copies", True)
    with eager_copies(monkeypatch) as agents:
        yield agents


class Reads:
    """Counts the samples that any process prepares."""

    def __init__(self, path):
        self.path = str(path)

    def __call__(self, row):
        with tracker.suspended, open(self.path, "a") as file:  # or a repeated batch's rows would be dropped
            file.write(".")
        return row

    def take(self):
        with open(self.path, "r+") as file:
            count = len(file.read())
            file.truncate(0)
        return count


@pytest.fixture
def reads(tmp_path):
    return Reads(tmp_path / "reads")


PAYLOADS = {
    "bytes": lambda number: number.to_bytes(4) * 3000,
    "array": lambda number: np.full(3000, number),
    "tensor": lambda number: torch.full((3000,), number),
}


class Shuffled(IterableDataset):
    def __init__(self, reads, payload="bytes", size=BUFFER):
        self.reads, self.payload, self.size = reads, payload, size

    def numbers(self):
        return range(10 * ROWS)

    def __iter__(self):
        generator, buffer = random.Random(3), []
        for number in self.numbers():
            buffer.append(self.reads(PAYLOADS[self.payload](number)))
            if len(buffer) == self.size:
                yield {"x": int(sum(buffer.pop(generator.randrange(self.size))[:4]))}


class ReadingAhead(Shuffled):
    def numbers(self):
        source = itertools.count()
        with ThreadPoolExecutor(1) as executor:
            futures = collections.deque(executor.submit(next, source) for _ in range(3))
            while True:
                futures.append(executor.submit(next, source))
                yield futures.popleft().result()


def values(iterator, count):
    return [batch["x"].tolist() for batch in itertools.islice(iterator, count)]


def reads_of_a_restore(make_loader, agents, reads, before=lambda: None, restores=1):
    """Assert that a restored loader gives stock PyTorch's batches. Returns the samples that the last restore read."""
    expected = values(iter(make_loader()), restores * POSITION + COMPARED)
    actual = []
    with patched():
        iterator = iter(make_loader())
        for _ in range(restores):
            for _ in range(POSITION):
                actual += values(iterator, 1)
                if len(actual) % POSITION < POSITION - 4:
                    agents.commit(lambda: name_copies(iterator))  # noqa: B023
            before()
            loaders.before_restore()
            reads.take()
            iterator, doubt = restored(iterator)
            assert not doubt
            count = reads.take()
        assert actual + values(iterator, COMPARED) == expected
    return count


def name_copies(iterator):
    """Do what a snapshot does for the copies, which is much quicker."""
    workers = getattr(iterator, "_workers", None)
    (workers[0].pool if workers else iterator._dataset_fetcher.dataset_iter).capture()


@pytest.mark.parametrize("payload", PAYLOADS)
def test_worker_continues_from_a_copy_of_its_buffer(agents, reads, payload):
    make = lambda: DataLoader(Shuffled(reads, payload), 2, num_workers=2)  # noqa: E731
    assert reads_of_a_restore(make, agents, reads, restores=2) < 2 * (BUFFER + 40)


def test_buffer_with_thousands_of_items_is_copied(agents, reads):
    make = lambda: DataLoader(Shuffled(reads, size=1100), 2, num_workers=1)  # noqa: E731
    assert reads_of_a_restore(make, agents, reads) < 1100 + 40


def test_stage_that_reads_ahead_in_a_thread_pool_is_copied(agents, reads):
    make = lambda: DataLoader(ReadingAhead(reads), 2, num_workers=1)  # noqa: E731
    assert reads_of_a_restore(make, agents, reads) < BUFFER + 40


@pytest.mark.parametrize(("lost", "rereads"), [([0], False), ([1], False), ([0, 1], True)])
def test_either_holder_suffices_and_a_restore_without_both_is_exact(agents, reads, lost, rereads):
    def lose():
        for number in lost:
            agents.nodes[number].store.clear()

    make = lambda: DataLoader(Shuffled(reads), 2, num_workers=1)  # noqa: E731
    assert (reads_of_a_restore(make, agents, reads, lose) >= 2 * POSITION) == rereads
    assert any("is gone" in line for line in agents.log) == rereads


def test_damaged_copy_is_not_loaded(agents, reads):
    def damage():
        for node in agents.nodes:
            for memory in node.store.buffers._copies.values():
                memory[-1] ^= 1

    make = lambda: DataLoader(Shuffled(reads), 2, num_workers=1)  # noqa: E731
    assert reads_of_a_restore(make, agents, reads, damage) >= 2 * POSITION


def test_refused_copies_are_reported_once(agents, reads):
    for node in agents.nodes:
        node.available_bytes = 0
    make = lambda: DataLoader(Shuffled(reads), 2, num_workers=1)  # noqa: E731
    assert reads_of_a_restore(make, agents, reads) >= 2 * POSITION
    [line] = agents.log
    assert "was not stored" in line and "can be spared" in line


def test_tensors_are_not_copied_without_memory_to_spare(agents, reads, monkeypatch):
    monkeypatch.setattr(checkpoints, "room_for_copies_bytes", lambda: 0)
    make = lambda: DataLoader(Shuffled(reads, "array"), 2, num_workers=1)  # noqa: E731
    assert reads_of_a_restore(make, agents, reads) >= 2 * POSITION


def test_log_before_a_copy_stays_small_and_can_still_be_repeated(agents, reads, monkeypatch):
    monkeypatch.setattr(progress, "CHUNK_ENTRIES", 10)
    monkeypatch.setattr(progress, "CHECKED_BYTES", 0)
    monkeypatch.setattr("keepstep.transparent.loaders.pool.MAX_LOG_BYTES", 1000)

    def lose():
        for node in agents.nodes:
            node.store.clear()

    make = lambda: DataLoader(Shuffled(reads), 2, num_workers=1)  # noqa: E731
    assert reads_of_a_restore(make, agents, reads) < BUFFER + 40
    assert reads_of_a_restore(make, agents, reads, lose) >= 2 * POSITION


# ---- Hugging Face streams ----


class Packing:
    """Carries a remainder from one call to the next, which the dataset's `state_dict` does not know."""

    def __init__(self):
        self.rest = []

    def __call__(self, rows):
        self.rest = [*self.rest, *rows["x"]]
        count = len(self.rest) // 3 * 3
        blocks, self.rest = [sum(self.rest[at : at + 3]) for at in range(0, count, 3)], self.rest[count:]
        return {"x": blocks}


def counted_rows(path):
    reads = Reads(path)
    for number in range(4 * ROWS):
        yield reads({"x": number})


def locked_rows():
    executor = ThreadPoolExecutor(1, initializer=int)  # which cannot be copied
    for number in range(4 * ROWS):
        yield {"x": executor.submit(int, number).result()}


@pytest.fixture
def streams(tmp_path, monkeypatch, reads):
    datasets = pytest.importorskip("datasets")
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(datasets.config, "SLEEP_TIME_ON_THREADS_SHUTDOWN", 0, raising=False)
    for shard in range(4):
        table = datasets.Dataset.from_dict({"x": range(shard, 4 * ROWS, 4)})
        table.to_parquet(tmp_path / f"{shard}.parquet", batch_size=50)
        (tmp_path / f"{shard}.json").write_text("".join(json.dumps(row) + "\n" for row in table))

    def files(kind):
        options = {"data_files": str(tmp_path / f"?.{kind}"), "cache_dir": str(tmp_path / "cache")}
        return datasets.load_dataset(kind, split="train", streaming=True, **options)

    def generated(function, **arguments):
        return datasets.IterableDataset.from_generator(function, gen_kwargs=arguments)

    def shuffled(stream):
        return stream.shuffle(seed=1, buffer_size=BUFFER)

    def mixed():
        return datasets.interleave_datasets([files("parquet"), files("json")], [0.7, 0.3], seed=2)

    def packed(stream):
        return stream.map(Packing(), batched=True, batch_size=7)

    return {
        "tables": lambda: shuffled(files("parquet")).map(reads),
        "examples": lambda: shuffled(files("json").map(reads)),
        "interleaved": lambda: packed(shuffled(mixed()).map(reads)),
        "packed": lambda: packed(files("parquet").map(reads)),
        "generator": lambda: generated(counted_rows, path=reads.path),
        "uncopyable generator": lambda: shuffled(generated(locked_rows).map(reads)),
    }


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize(
    "name", ["tables", "examples", "interleaved", "packed", "generator", "uncopyable generator"]
)
def test_stream_continues_from_a_copy(agents, reads, streams, name, workers, monkeypatch):
    monkeypatch.setattr("keepstep.transparent.loaders.worker.WORK_PER_COST", 0)
    make = lambda: DataLoader(streams[name](), 2, num_workers=workers)  # noqa: E731
    assert reads_of_a_restore(make, agents, reads, restores=2) < POSITION


def default_sleep(_):
    sys.modules["datasets.config"].SLEEP_TIME_ON_THREADS_SHUTDOWN = 5


@pytest.mark.parametrize(
    ("start_method", "expected"),
    [("fork", {"load-0", "end-0"}), ("spawn", {"load-0", "end-5"})],
)
def test_worker_skips_the_librarys_sleep_unless_its_interpreter_exits(
    agents, reads, streams, tmp_path, monkeypatch, start_method, expected
):
    def sleep(seconds):
        files = {frame.filename for frame in traceback.extract_stack()}
        if worker.__file__ in files:
            (tmp_path / f"{'load' if checkpoints.__file__ in files else 'end'}-{seconds}.slept").touch()

    monkeypatch.setattr("datasets.config.SLEEP_TIME_ON_THREADS_SHUTDOWN", 5)
    monkeypatch.setattr("datasets.iterable_dataset.time", SimpleNamespace(sleep=sleep))
    # The worker is forked all the same, so that it has these patches. A spawned one would inherit no setting.
    monkeypatch.setattr(worker, "multiprocessing", SimpleNamespace(get_start_method=lambda: start_method))
    options = {"worker_init_fn": default_sleep} if start_method == "spawn" else {}
    make = lambda: DataLoader(streams["interleaved"](), 2, num_workers=1, **options)  # noqa: E731
    reads_of_a_restore(make, agents, reads)
    assert {path.stem for path in tmp_path.glob("*.slept")} == expected


def test_stream_in_the_rank_is_exact_without_its_copy(agents, reads, streams):
    def lose():
        for node in agents.nodes:
            node.store.clear()

    make = lambda: DataLoader(streams["interleaved"](), 2)  # noqa: E731
    assert reads_of_a_restore(make, agents, reads, lose) >= 2 * POSITION


def test_other_callers_get_a_real_arrow_reader(streams):
    arrow = pytest.importorskip("pyarrow")
    with patched():
        assert type(arrow.table({"x": [1]}).to_reader(max_chunksize=1)) is arrow.RecordBatchReader
