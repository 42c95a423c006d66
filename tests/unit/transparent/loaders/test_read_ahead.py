"""A restore continues the sources that a migration's target has held, but only where that cannot change a batch."""

import hashlib
import itertools
import os

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from keepstep.core.events import RereadingProgressed
from keepstep.transparent import loaders
from keepstep.transparent.loaders import read_ahead, rereading
from keepstep.transparent.loaders.detaching import InlineStorages
from keepstep.transparent.snapshot import Heap, decode
from tests.unit.transparent.loaders.restoring import patched

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")

SALT = "READ_AHEAD_SALT"  # a setting that no snapshot of these tests holds


class Target:
    """Restores snapshots in this process. The objects that it `keeps` stand for those that are restored in place."""

    def __init__(self, monkeypatch):
        self.keeps = {}
        self._events = []
        monkeypatch.setattr(rereading, "_reporter", None)
        rereading.report_to(self._events.append, worker=0, rank=0, world_size=1)

    def capture(self, state):
        snapshot = Heap(InlineStorages(self.keeps), isolated=True).capture((), state)
        assert not snapshot.problems
        return snapshot.pages

    def _restore(self, pages):
        heap = Heap(InlineStorages(self.keeps), isolated=True)
        heap.capture((), None)
        loaders.before_restore()
        self._events.clear()
        return heap.restore(decode(pages), ())

    def read_ahead(self, pages):
        self._state = self._restore(pages)  # an iterator that is dropped shuts its workers down
        return loaders.read_ahead_of_switch(lambda: False)

    def switch(self, pages):
        """Return the restored state, and how much each reading in the pause had to read."""
        state = self._restore(pages)
        assert loaders.after_restore() is None
        events = [event for event in self._events if isinstance(event, RereadingProgressed)]
        return state, [event.total for event in events if event.is_over]


@pytest.fixture
def target(monkeypatch):
    with patched():
        yield Target(monkeypatch)
        read_ahead.discard_held()


def take(iterator, count):
    return list(itertools.islice(iterator, count))


class Rows(IterableDataset):
    """Its generator cannot be copied. The table is too large for the samples of an inventory."""

    def __init__(self):
        self.table = torch.zeros(100_000, dtype=torch.int64)
        self.late_offset = 0

    def __iter__(self):
        digest = hashlib.sha256()
        for number in itertools.count():
            digest.update(b"more")
            salt = int(os.environ.get(SALT, 0)) if number >= 25 else 0
            late_offset = self.late_offset if number >= 30 else 0
            yield digest.digest()[0] + int(self.table[3000 + number]) + salt + late_offset


def iterate(dataset):
    return iter(DataLoader(dataset, batch_size=None, num_workers=1, generator=torch.Generator()))


def snapshots(target, iterator, *positions):
    """Return the snapshots at these positions, and the ten items after the last."""
    pages = []
    for start, end in itertools.pairwise((0, *positions)):
        take(iterator, end - start)
        pages.append(target.capture(iterator))
    return pages, take(iterator, 10)


def test_workers_read_only_what_the_rank_has_read_since_the_last_round(target):
    (*rounds, last), expected = snapshots(target, iterate(Rows()), 100, 300, 305)
    assert [target.read_ahead(pages) for pages in rounds] == [None, None]
    iterator, read = target.switch(last)
    assert read == [5] and take(iterator, 10) == expected


def test_workers_that_are_past_the_restored_step_start_again(target):
    (earlier, later), expected = snapshots(target, iterate(Rows()), 20, 21)
    target.read_ahead(later)
    iterator, read = target.switch(earlier)
    assert read == [20] and take(iterator, 11)[1:] == expected


def test_workers_of_an_earlier_epoch_are_not_continued_although_their_batches_match(target):
    dataset = Rows()
    [first], _ = snapshots(target, iterate(dataset), 20)
    dataset.late_offset = 1000
    [second], expected = snapshots(target, iterate(dataset), 25)
    target.read_ahead(first)
    iterator, read = target.switch(second)
    assert read == [25] and take(iterator, 10) == expected


def test_workers_that_were_forked_without_the_ranks_tensor_are_not_continued(target):
    dataset = Rows()
    dataset.table[3030] = 1000
    target.keeps["table"] = dataset.table
    (first, second), expected = snapshots(target, iterate(dataset), 20, 25)
    dataset.table[3030] = 0  # as in the warm-up
    target.read_ahead(first)
    dataset.table[3030] = 1000
    iterator, read = target.switch(second)
    assert read == [25] and take(iterator, 10) == expected


def test_workers_whose_last_batches_differ_start_again_before_the_restore_is_judged(target, monkeypatch):
    (first, second), expected = snapshots(target, iterate(Rows()), 20, 28)
    monkeypatch.setenv(SALT, "1")
    assert target.read_ahead(first) is None
    monkeypatch.delenv(SALT)
    iterator, read = target.switch(second)
    assert read == [8, 28] and take(iterator, 10) == expected


def test_target_whose_batches_differ_holds_nothing(target, monkeypatch):
    [pages], expected = snapshots(target, iterate(Rows()), 28)
    monkeypatch.setenv(SALT, "1")
    assert "came out differently" in target.read_ahead(pages)
    monkeypatch.delenv(SALT)
    iterator, read = target.switch(pages)
    assert read == [28] and take(iterator, 10) == expected


class Counting:
    """A function of a stream with state, which the rank's snapshots hold."""

    def __init__(self):
        self.calls = 0

    def __call__(self, row):
        self.calls += 1
        return {"x": row["x"] + self.calls}


@pytest.mark.parametrize("is_in_place", [True, False], ids=["built_in_the_setup", "built_later"])
def test_stream_is_continued_if_its_objects_are_restored_in_place(target, is_in_place):
    datasets = pytest.importorskip("datasets")
    function = Counting()
    dataset = datasets.Dataset.from_dict({"x": range(200)}).to_iterable_dataset().map(function)
    target.keeps |= {"dataset": dataset, "function": function} if is_in_place else {}
    iterator = iter(dataset)
    take(iterator, 100)
    first = target.capture(iterator)
    take(iterator, 5)
    second = target.capture((iterator, dataset))
    expected = take(iterator, 10)
    position = dataset.state_dict()

    function.calls = 100
    target.read_ahead(first)
    function.calls = 105
    dataset._state_dict = {}  # as a restore leaves it: a copy that no generator updates
    (iterator, dataset), read = target.switch(second)
    assert read == [5 if is_in_place else 105]
    assert take(iterator, 10) == expected and dataset.state_dict() == position


@pytest.mark.parametrize(("other_size", "rows"), [(2, 10), (5, 110)], ids=["same_call", "other_call"])
def test_parquet_reader_is_continued_by_the_same_call(target, tmp_path, other_size, rows):
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    parquet.write_table(arrow.table({"x": range(200)}), tmp_path / "rows")
    [first], _ = snapshots(
        target, parquet.ParquetFile(tmp_path / "rows").iter_batches(other_size), 100 // other_size
    )
    [second], expected = snapshots(target, parquet.ParquetFile(tmp_path / "rows").iter_batches(2), 55)
    target.read_ahead(first)
    iterator, read = target.switch(second)
    assert read == [rows] and take(iterator, 10) == expected
