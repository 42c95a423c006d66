"""The cursor yields the same batches as a plain loop, and another process can resume it at any batch."""

from __future__ import annotations

from collections import Counter

import pytest
import torch
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
)

from keepstep.errors import UsageError
from keepstep.model_aware.loaders.batches import TrackedBatch, clone
from keepstep.model_aware.loaders.map_style import Cursor
from keepstep.model_aware.loaders.samplers import set_sampler_rank, sharding_samplers
from keepstep.worker.tensors import generators, serialization
from tests.support.work import lines_run
from tests.unit.model_aware.loaders.loaders import (
    LOADERS,
    SAMPLES,
    Augmented,
    Loads,
    plain_run,
    records,
    resumed,
    run_to_end,
    same,
    seed,
    seeded_generator,
)


@pytest.mark.parametrize("name", LOADERS)
def test_cursor_equals_the_plain_loop_including_random_draws(name):
    seed()
    expected = plain_run(LOADERS[name](), 2)
    after = torch.get_rng_state()
    seed()
    assert same(run_to_end(Cursor(LOADERS[name](), 2)), expected)
    assert torch.equal(torch.get_rng_state(), after)


@pytest.mark.slow
@pytest.mark.parametrize("name", LOADERS)
def test_resume_is_bit_exact_at_every_batch(name):
    seed()
    kept, expected = records(Cursor(LOADERS[name](), 2))
    for position, record in enumerate(kept):
        assert same(resumed(LOADERS[name], 2, record), expected[position:]), position


@pytest.mark.slow
def test_three_ranks_cover_each_sample_once_per_epoch_across_resumes():
    def make(rank):
        return DataLoader(
            Augmented(), batch_size=2, sampler=DistributedSampler(Augmented(), 3, rank, drop_last=False)
        )

    for resume_at in range(8):
        for epoch in range(2):
            served = Counter()
            for rank in range(3):
                seed(rank)
                cursor, batches = Cursor(make(rank), 2), 0
                while True:
                    if cursor.batch == resume_at and cursor.epoch == epoch:
                        state, replacement = cursor.state(), Cursor(make(rank), 2)
                        replacement.restore(state)
                        cursor = replacement
                    try:
                        batch = cursor.next_batch()
                    except StopIteration:
                        break
                    in_epoch = cursor.epoch
                    if in_epoch == epoch:
                        served.update(int(value) for value in batch[:, 0])
                        batches += 1
                assert batches == 4
            # 23 samples over 3 ranks: DistributedSampler pads with one sample twice.
            assert set(served) == set(range(SAMPLES)) and sum(served.values()) == SAMPLES + 1


def test_skipped_batches_are_not_loaded():
    seed()
    cursor = Cursor(DataLoader(Loads(), batch_size=4, shuffle=True), 1)
    for _ in range(4):
        cursor.next_batch()
    state, dataset = cursor.state(), Loads()
    replacement = Cursor(DataLoader(dataset, batch_size=4, shuffle=True), 1)
    replacement.restore(state)
    assert dataset.loaded == []
    replacement.next_batch()
    assert len(dataset.loaded) == 4


def test_counters_point_to_the_next_batch():
    cursor = Cursor(LOADERS["sequential"](), 2)
    assert (cursor.epoch, cursor.batch, cursor.batches_served) == (0, 0, 0)
    for _ in range(7):
        cursor.next_batch()
    assert (cursor.epoch, cursor.batch, cursor.batches_served) == (1, 1, 7)


def test_without_epochs_the_cursor_never_ends():
    cursor = Cursor(LOADERS["sequential"](), None)
    for _ in range(20):
        cursor.next_batch()
    assert cursor.epoch == 3


def test_state_is_cheap_and_its_bytes_are_cached():
    cursor = Cursor(LOADERS["shuffle"](), 1)
    cursor.next_batch()
    first = cursor.state()
    cursor.next_batch()
    assert cursor.state()["origin"] is first["origin"]
    assert lines_run(cursor.state) < 40


def test_spare_warmed_up_as_another_rank_yields_the_failed_ranks_batches():
    def make(rank):
        return DataLoader(Augmented(), batch_size=2, sampler=DistributedSampler(Augmented(), 3, rank))

    seed()
    kept, expected = records(Cursor(make(2), 2))
    spare = Cursor(make(1), 2)
    spare.next_batch()
    spare.next_batch()
    spare.restart()
    set_sampler_rank(sharding_samplers([spare.loader]), 1, 2, 3)
    spare.restore(serialization.from_bytes(kept[5][0]))
    generators.restore(kept[5][1])
    assert same(run_to_end(spare), expected[5:])


@pytest.mark.parametrize(
    ("shares", "share", "old", "new", "expected"),
    [(4, 1, 1, 3, 3), (2, 0, 1, 3, 1), (2, 1, 1, 2, 0), (4, 3, 3, 0, 0)],
)
def test_data_shard_follows_the_rank_in_block_and_strided_layouts(shares, share, old, new, expected):
    sampler = DistributedSampler(Augmented(), shares, share)
    set_sampler_rank(sharding_samplers([DataLoader(Augmented(), sampler=sampler), sampler]), old, new, 4)
    assert sampler.rank == expected


def test_ambiguous_data_shard_is_rejected_unless_a_hook_sets_it():
    samplers = [DistributedSampler(Augmented(), 2, 0), DistributedSampler(Augmented(), 4, 0)]
    with pytest.raises(UsageError, match="on_rank_change"):
        set_sampler_rank(samplers, 0, 1, 4)  # block or stride: rank 0 fits both, rank 1 differs
    set_sampler_rank(samplers, 0, 1, 4, hooked=True)
    assert [sampler.rank for sampler in samplers] == [0, 1]


def test_initial_state_and_restart_undo_a_warm_up():
    seed()
    cursor = Cursor(LOADERS["shuffle own generator"](), 1)
    start = cursor.state()
    expected = [batch[:, 0].tolist() for batch, _ in run_to_end(cursor)]
    cursor.restore(start)
    assert [batch[:, 0].tolist() for batch, _ in run_to_end(cursor)] == expected
    before = torch.get_rng_state()
    cursor.restart()
    assert torch.equal(torch.get_rng_state(), before)
    assert [batch[:, 0].tolist() for batch, _ in run_to_end(cursor)] == expected


def test_generator_shared_by_sampler_and_augmentation_resumes_exactly():
    def make():
        generator = seeded_generator()

        class Shared(Augmented):
            def __getitem__(self, index):
                return torch.cat([super().__getitem__(index), torch.rand(1, generator=generator).double()])

        return DataLoader(Shared(), batch_size=4, shuffle=True, generator=generator)

    seed()
    kept, expected = records(Cursor(make(), 2))
    for position, record in enumerate(kept):
        assert same(resumed(make, 2, record), expected[position:]), position


def test_in_place_batch_change_is_detected_and_does_not_affect_a_clone():
    batch = {"x": torch.zeros(3), "rest": [torch.ones(2), ("name", torch.arange(3))]}
    kept, served = clone(batch), TrackedBatch(batch, {})
    assert served.is_intact()
    batch["rest"][1][1].add_(1)
    assert served.is_changed()
    assert kept["rest"][1][1].tolist() == [0, 1, 2]


@pytest.mark.parametrize("times", [1, 2])
def test_batch_whose_entry_was_replaced_counts_as_changed(times):
    batch = {"x": torch.zeros(3)}
    served = TrackedBatch(batch, {})
    for _ in range(times):  # the second tensor may reuse the original's ID
        batch["x"] = batch["x"] * 2
    assert served.is_changed()


def test_batch_with_a_removed_non_tensor_entry_counts_as_changed():
    batch = {"x": torch.zeros(3), "texts": ["a"]}
    served = TrackedBatch(batch, {})
    batch.pop("texts")
    assert served.is_changed()


def test_opaque_batch_is_not_considered_intact():
    served = TrackedBatch([torch.zeros(3).numpy()], {})
    assert not served.is_changed() and not served.is_intact()
