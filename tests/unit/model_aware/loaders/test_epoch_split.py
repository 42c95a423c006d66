"""An epoch continues with its remaining samples after the world size or the batch size has changed."""

import itertools

import pytest
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from keepstep.errors import UsageError
from keepstep.model_aware.loaders.epoch_split import GlobalBatchSampler, remaining_batches
from keepstep.model_aware.loaders.factory import make_cursor
from keepstep.model_aware.loaders.map_style import Cursor
from keepstep.model_aware.loaders.samplers import set_sampler_rank, sharding_samplers
from keepstep.worker.tensors import serialization

DATA = range(97)


def distributed(ranks, rank, size=3, data=DATA, seed=0, **options):
    return DataLoader(data, size, sampler=DistributedSampler(data, ranks, rank, seed=seed), **options)


def global_batches(ranks, rank):
    return DataLoader(DATA, batch_sampler=GlobalBatchSampler(DATA, 10, ranks, rank))


def read(cursor, count=None):
    return [batch.tolist() for batch in itertools.islice(iter(cursor.next_batch, None), count)]


def saved_after(loader, count):
    read(cursor := Cursor(loader), count)
    return cursor.state()


def train(make, phases, epochs=1):
    """Return each step's sorted samples, and the log. Every rank is replaced after its first batch of a phase."""
    steps, states, log = [], [], []
    for ranks, count in phases:
        saved, states, batches = states, [], []
        for rank in range(ranks):
            cursor, replacement = (Cursor(make(ranks, rank), epochs) for _ in range(2))
            if saved:
                cursor.restore(
                    cursor.resized(saved[min(rank, len(saved) - 1)], len(saved), ranks, log.append)
                )
            first = read(cursor, min(count, 1))
            replacement.restore(cursor.state())
            batches.append(first + read(replacement, count - len(first)))
            states.append(serialization.from_bytes(serialization.to_bytes(replacement.state())))
            cursor.close()
            replacement.close()
        steps += [sorted(itertools.chain(*step)) for step in zip(*batches, strict=True)]
    return steps, log


def test_split_gives_the_batches_of_pytorchs_samplers():
    flags = (False, True)
    for samples, ranks, size, drops, drop_last in itertools.product(
        range(1, 14), (1, 4), (None, 1, 2), flags, flags
    ):
        sampler = DistributedSampler(range(samples), ranks, ranks - 1, drop_last=drops)
        loader = DataLoader(range(samples), size, sampler=sampler, drop_last=drop_last and bool(size))
        assert list(remaining_batches(loader._index_sampler, 0)) == list(loader._index_sampler)


@pytest.mark.parametrize("first", range(1, 6))
def test_repeated_resizes_use_every_sample_and_report_the_padding(first):
    steps, log = train(distributed, [(4, first), (3, 2), (5, 0), (1, 2), (4, 99)])
    used = list(itertools.chain(*steps))
    assert set(used) == set(DATA)
    assert len(used) == len(DATA) + 3 and log[-1].endswith("padding repeats 3")


def test_resize_after_an_epochs_last_batch_starts_the_next_epoch():
    steps, _ = train(distributed, [(4, 9), (3, 99)], epochs=2)
    assert steps[9:] == train(distributed, [(3, 99)], epochs=2)[0][11:]


@pytest.mark.slow
def test_persistent_workers_load_the_same_samples():
    def with_workers(ranks, rank):
        return distributed(ranks, rank, num_workers=1, persistent_workers=True)

    phases = [(2, 3), (1, 99)]
    assert train(with_workers, phases, epochs=2) == train(distributed, phases, epochs=2)


def test_global_batches_are_the_same_at_every_world_size():
    steps, log = train(global_batches, [(4, 2), (3, 3), (7, 7), (4, 99)], epochs=2)
    assert steps == train(global_batches, [(1, 99)], epochs=2)[0]
    assert sorted(itertools.chain(*steps[:10])) == list(DATA)
    assert "warning" not in "".join(log)


@pytest.mark.parametrize(("drop_last", "expected"), [(False, [[2], [1]]), (True, [[2]])])
def test_last_global_batch_leaves_no_rank_empty(drop_last, expected):
    sampler = GlobalBatchSampler(range(5), 4, 3, 2, shuffle=False, drop_last=drop_last)
    assert (list(sampler), len(sampler)) == (expected, len(expected))


def test_hot_spare_takes_the_share_of_its_new_rank():
    loader = global_batches(3, 0)
    set_sampler_rank(sharding_samplers([loader]), 0, 2, 3)
    assert list(loader.batch_sampler) == list(global_batches(3, 2).batch_sampler)


@pytest.mark.parametrize(("data", "size"), [(DATA, 3), (DATA, 8.0), (iter(DATA), 8)])
def test_unusable_arguments_of_batch_sampler_are_refused(data, size):
    with pytest.raises(UsageError, match=r"run\.batch_sampler"):
        GlobalBatchSampler(data, size, 4, 0)


def test_changed_batch_size_continues_with_the_next_sample():
    cursor, log = Cursor(distributed(2, 1, size=5)), []
    cursor.restore(cursor.resized(saved_after(distributed(2, 1), 4), 2, 2, log.append))
    assert read(cursor, 1) == [list(cursor.loader.sampler)[12:17]]
    assert "the global batch changes from 6 to 10 samples" in log[0]


def test_changed_batch_size_is_named_for_another_sampler():
    with pytest.raises(UsageError, match="the batch size changed from 3 to 5"):
        Cursor(DataLoader(DATA, 5, shuffle=True)).restore(saved_after(DataLoader(DATA, 3, shuffle=True), 4))


def test_batch_size_that_follows_the_epoch_is_not_a_change():
    class Growing(BatchSampler):
        def set_epoch(self, epoch):
            self.batch_size = 25 + epoch

    old, new = (
        Cursor(DataLoader(DATA, batch_sampler=Growing(DistributedSampler(DATA, 2, 0), 25, False)), 2)
        for _ in range(2)
    )
    read(old, 3)
    assert new.resized(old.state(), 2, 2, print) == old.state()


def test_sampler_with_a_shortened_epoch_cannot_be_resized():
    sampler = DistributedSampler(DATA, 2, 0, drop_last=True)
    sampler.num_samples, sampler.total_size = 10, 20
    assert Cursor(DataLoader(DATA, sampler=sampler)).why_not_resizable()


class Numbers(IterableDataset):
    def __iter__(self):
        return iter(DATA)


class Reversed(DistributedSampler):
    def __iter__(self):
        return reversed(list(super().__iter__()))


def test_changed_batch_size_is_named_for_a_stream():
    reasons = []
    old, new = (
        make_cursor(DataLoader(Numbers(), size), 1, log=print, on_inexact=reasons.append) for size in (3, 5)
    )
    read(old, 2)
    new.restore(old.state())
    assert reasons[0].endswith("repeated or skipped: the batch size changed from 3 to 5")


@pytest.mark.parametrize(
    ("loader", "name"),
    [
        (DataLoader(Numbers()), "DataLoader over Numbers"),
        (DataLoader(DATA, sampler=Reversed(DATA, 2, 0)), "Reversed"),
        (DataLoader(DATA, shuffle=True), "RandomSampler"),
    ],
)
def test_other_sources_cannot_be_resized(loader, name):
    assert f"the {name} cannot" in make_cursor(loader, 1, log=print, on_inexact=print).why_not_resizable()


@pytest.mark.parametrize(
    ("loader", "message"),
    [
        (distributed(3, 0, seed=1), "does not repeat the saved batches of epoch 0"),
        (distributed(3, 0, data=range(90)), "had 97 samples, but now has 90"),
        (distributed(4, 0), "num_replicas is 4"),
    ],
)
def test_resize_with_other_data_is_refused(loader, message):
    with pytest.raises(UsageError, match=message):
        Cursor(loader).resized(saved_after(distributed(4, 0), 2), 4, 3, print)


@pytest.mark.parametrize("size", [8, 10, 11])
def test_position_of_release_0_2_resizes_if_the_local_or_global_batch_is_kept(size):
    state = saved_after(distributed(4, 2, size=8), 2)
    del state["offset"], state["split"], state["batch_size"]
    assert Cursor(distributed(3, 2, size=size)).resized(state, 4, 3, print)["offset"] == 64
    with pytest.raises(UsageError, match="batch size per rank or in total"):
        Cursor(distributed(3, 2, size=2)).resized(state, 4, 3, print)
