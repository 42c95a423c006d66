"""A stream that chooses its own seed continues its order, even if its worker cannot save its buffer."""

import random
import time

import pytest
from numpy.random import default_rng
from torch.utils.data import DataLoader, IterableDataset

from keepstep.transparent.loaders import checkpoints, seeds
from tests.unit.transparent.loaders.restoring import patched, read

pytestmark = pytest.mark.slow
SIZE = 20


def from_clock():
    return random.Random(time.time())


def after_too_many():
    return [random.Random() for _ in range(seeds.MAX_SEEDS + 1)][-1]


class Shuffling(IterableDataset):
    def __init__(self, make_generator):
        self.make_generator = make_generator

    def __iter__(self):
        buffer = list(range(SIZE))
        self.make_generator().shuffle(buffer)
        yield from buffer


class Reseeding(IterableDataset):
    def __iter__(self):
        return (from_clock().random() for _ in range(SIZE))


@pytest.fixture(autouse=True)
def _no_room_for_buffers(monkeypatch):
    monkeypatch.setattr(checkpoints, "MAX_BYTES", 0)


def read_stream(stream, restore_at, persistent=False):
    with patched():
        batches, doubts = read(
            lambda: DataLoader(stream, 4, num_workers=1, persistent_workers=persistent), restore_at=restore_at
        )
    return [sample for batch, _ in batches for sample in batch], doubts


@pytest.mark.parametrize(
    ("make_generator", "persistent"), [(from_clock, True), (random.Random, False), (default_rng, True)]
)
def test_each_epoch_continues_its_own_order(make_generator, persistent):
    samples, doubts = read_stream(Shuffling(make_generator), (1, 6, 8), persistent)
    assert not doubts
    assert sorted(samples[:SIZE]) == sorted(samples[SIZE:]) == list(range(SIZE))
    assert samples[:SIZE] != samples[SIZE:]


@pytest.mark.parametrize("stream", [Reseeding(), Shuffling(after_too_many)])
def test_seeds_that_are_not_recorded_are_reported(stream):
    _, doubts = read_stream(stream, (3,))
    assert "came out differently" in doubts[0]


def test_recording_leaves_a_given_seed_in_effect():
    original = random.Random.seed
    recording = seeds.StreamSeeds(())
    drawn = [random.Random(seed).random() for seed in (5, "text")]
    assert recording.finish() == (5,)
    assert random.Random.seed is original
    assert drawn == [random.Random(seed).random() for seed in (5, "text")]
