"""Streams resume in baseline order, or the restore is reported as inexact."""

from __future__ import annotations

import itertools
import os
import random
from types import SimpleNamespace

import datasets
import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

from keepstep.errors import UsageError
from keepstep.model_aware.loaders.checksum import Checksum
from keepstep.model_aware.loaders.factory import make_cursor
from keepstep.model_aware.passthrough import PlainLoop
from keepstep.worker.tensors import rng, serialization

SAMPLES = 48
FAILURES = (3, 19, 24, 43)  # batches served; at 24 an epoch of 2-sample batches has just ended


class Numbers(IterableDataset):
    def __iter__(self):
        worker = get_worker_info()
        return iter(range(worker.id, SAMPLES, worker.num_workers) if worker else range(SAMPLES))


class GlobalShuffle(Numbers):
    def draw(self, limit):
        return random.randrange(limit)

    def __iter__(self):
        left = list(super().__iter__())
        while left:
            yield left.pop(self.draw(len(left)))


class TorchShuffle(GlobalShuffle):
    def draw(self, limit):
        return int(torch.randint(limit, ()))


class OwnGenerator(GlobalShuffle):
    def __init__(self):
        self.generator = np.random.default_rng(1)

    def draw(self, limit):
        return self.generator.integers(limit)


class Unseeded(GlobalShuffle):
    def draw(self, limit):
        return os.urandom(1)[0] % limit


class CountsEpochs(IterableDataset):
    def __init__(self):
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        yield from random.Random(self.passes).sample(range(SAMPLES), SAMPLES)


class Resumable(IterableDataset):
    def __init__(self):
        self.position = 0
        self.reads = []

    def __iter__(self):
        while self.position < SAMPLES:
            self.reads.append(self.position)
            self.position += 1
            yield self.position - 1
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class KeepsOffset(Resumable):
    """Starts every pass at the loaded offset."""

    def __init__(self):
        self.position = self.offset = 0

    def __iter__(self):
        for sample in range(self.offset, SAMPLES):
            self.position = sample + 1
            yield sample

    def load_state_dict(self, state):
        self.offset = state["position"]


class OmitsBuffer(Resumable):
    def __iter__(self):
        samples = super().__iter__()
        while buffer := list(itertools.islice(samples, 5)):
            yield from reversed(buffer)


class Unserializable(Resumable):
    def state_dict(self):
        return {"file": object()}


def hf_stream():
    return datasets.Dataset.from_dict({"id": range(SAMPLES)}).to_iterable_dataset(num_shards=8)


def hf_shuffled():
    return hf_stream().shuffle(seed=1, buffer_size=10)


def started_early():
    loader = StatefulDataLoader(range(SAMPLES), 2, shuffle=True)
    loader.state_dict()
    return loader


DIRECT = {
    "state_dict": Resumable,
    "dataset state": lambda: DataLoader(Resumable(), 2),
    "hf": hf_stream,
    "hf batched map": lambda: DataLoader(hf_stream().map(dict, batched=True, batch_size=5), 2),
    "torchdata": lambda: StatefulDataLoader(Resumable(), 2),
    "torchdata shuffle": lambda: StatefulDataLoader(range(SAMPLES), 2, shuffle=True),
    "torchdata started early": started_early,
    "torchdata distributed": lambda: StatefulDataLoader(
        range(SAMPLES), 2, sampler=StatefulDistributedSampler(range(SAMPLES), 1, 0)
    ),
    "torchdata hf workers": lambda: StatefulDataLoader(hf_stream(), 2, num_workers=2),
    "torchdata persistent": lambda: StatefulDataLoader(
        hf_stream(), 2, num_workers=2, persistent_workers=True
    ),
    "sticky offset": lambda: DataLoader(KeepsOffset(), 2),
    "torchdata sticky offset": lambda: StatefulDataLoader(KeepsOffset(), 2),
}
REPLAYED = {
    "iterable": lambda: DataLoader(Numbers(), 2),
    "global generator": lambda: DataLoader(GlobalShuffle(), 2),
    "own generator": lambda: DataLoader(OwnGenerator(), 2),
    "epoch counter": lambda: DataLoader(CountsEpochs(), 2),
    "workers": lambda: DataLoader(TorchShuffle(), 2, num_workers=2),
    "persistent workers": lambda: DataLoader(TorchShuffle(), 2, num_workers=2, persistent_workers=True),
    "hf workers": lambda: DataLoader(hf_stream(), 2, num_workers=2),
    "hf shuffle buffer": lambda: DataLoader(hf_shuffled(), 2),
    "torchdata shuffle buffer": lambda: StatefulDataLoader(hf_shuffled(), 2),
    "torchdata stateless": lambda: StatefulDataLoader(GlobalShuffle(), 2),
    "unserializable state": lambda: DataLoader(Unserializable(), 2),
}


def seed(value):
    torch.manual_seed(value)
    random.seed(value)


def train_on(batch):
    """Return the sample IDs and a random draw that simulates dropout."""
    ids = batch["id"] if isinstance(batch, dict) else batch
    return torch.as_tensor(ids).flatten().tolist(), torch.rand(()).item()


def plain_run(make_loader):
    seed(0)
    loader, steps = make_loader(), []
    for epoch in range(2):
        for part in (getattr(loader, "dataset", loader), getattr(loader, "sampler", None)):
            if hasattr(part, "set_epoch"):
                part.set_epoch(epoch)
        steps += [train_on(batch) for batch in loader]
    return steps


def protected_run(make_loader, failures=FAILURES):
    """At each failure a new loader, differently seeded and used for a warm-up, takes over."""
    run = SimpleNamespace(steps=[], log=[], inexact=[])
    seed(0)
    cursor = make_cursor(make_loader(), 2, log=run.log.append, on_inexact=run.inexact.append)
    run.log += cursor.warnings(1)
    while True:
        if len(run.steps) in failures:
            position, generators = serialization.to_bytes(cursor.state()), rng.capture()
            cursor.restart()
            seed(len(run.steps))
            cursor = make_cursor(make_loader(), 2, log=run.log.append, on_inexact=run.inexact.append)
            cursor.next_batch()
            cursor.restart()
            cursor.restore(serialization.from_bytes(position))
            rng.restore(generators)
        try:
            run.steps.append(train_on(cursor.next_batch()))
        except StopIteration:
            cursor.restart()
            return run


def assert_each_sample_once_per_epoch(steps):
    ids = [sample for batch, _ in steps for sample in batch]
    assert sorted(ids[:SAMPLES]) == sorted(ids[SAMPLES:]) == list(range(SAMPLES))


@pytest.mark.slow
@pytest.mark.parametrize("name", DIRECT | REPLAYED)
def test_resumed_stream_equals_plain_loop(name):
    make_loader = (DIRECT | REPLAYED)[name]
    run = protected_run(make_loader)
    assert run.steps == plain_run(make_loader)
    assert_each_sample_once_per_epoch(run.steps)
    assert not run.inexact
    assert any("position cannot be saved" in line for line in run.log) == (name in REPLAYED)
    assert name in REPLAYED or not any("did not restore" in line for line in run.log)


@pytest.mark.parametrize("make_loader", [hf_shuffled, REPLAYED["hf shuffle buffer"], lambda: [1, 2]])
def test_unprotected_loop_serves_the_same_batches(make_loader):
    seed(0)
    assert [train_on(step.batch) for step in PlainLoop(make_loader(), 2, None)] == plain_run(make_loader)


def test_stream_that_shares_a_generator_with_training_resumes_exactly():
    run = protected_run(TorchShuffle)
    assert run.steps == protected_run(TorchShuffle, ()).steps
    assert_each_sample_once_per_epoch(run.steps)
    assert not run.inexact


def test_incomplete_state_dict_falls_back_to_replay():
    run = protected_run(OmitsBuffer)
    assert run.steps == plain_run(OmitsBuffer)
    assert any("did not restore" in line for line in run.log)
    assert not run.inexact


@pytest.mark.parametrize("kind", [Resumable, hf_stream, DIRECT["torchdata"], DIRECT["torchdata shuffle"]])
def test_checkpoint_loaded_by_the_script_is_respected(kind):
    earlier = kind()
    list(itertools.islice(earlier, 5))

    def make_loader():
        loader = kind()
        loader.load_state_dict(earlier.state_dict())
        return loader

    run = protected_run(make_loader)
    assert run.steps == plain_run(make_loader)
    assert not run.inexact


def test_unrepeatable_stream_continues_and_is_reported():
    run = protected_run(Unseeded, (20,))
    assert len(run.steps) == 2 * SAMPLES
    assert ["did not repeat" in reason for reason in run.inexact] == [True]


def take_over(make_loader, batches, *, verify=True):
    inexact = []
    old, new = (make_cursor(make_loader(), 1, log=print, on_inexact=inexact.append) for _ in range(2))
    for _ in range(batches):
        old.next_batch()
    new.restore(old.state(), verify=verify)
    return new, inexact


def test_saved_state_avoids_reading_the_epoch_again():
    cursor, _ = take_over(Resumable, 45)
    assert cursor.loader.reads == list(range(33, 45))


def test_position_of_another_rank_is_applied_by_count():
    cursor, _ = take_over(Resumable, 20, verify=False)
    assert cursor.next_batch() == 20


def test_batches_that_cannot_be_compared_are_reported():
    _, inexact = take_over(lambda: [object(), object()], 1)
    assert "unverified" in inexact[0]


def test_registering_the_loader_too_is_rejected():
    loader = Resumable()
    with pytest.raises(UsageError, match="already restores the position of 'data'"):
        make_cursor(loader, 1, log=print, on_inexact=print, registered=[("data", loader)])


def test_empty_stream_is_rejected():
    with pytest.raises(UsageError, match="yields no batches"):
        make_cursor([], None, log=print, on_inexact=print).next_batch()


@pytest.mark.parametrize(
    "wrap",
    [
        lambda n: torch.full((300, 300), n, dtype=torch.bfloat16).T,
        lambda n: np.array([str(n)], dtype=object),
        lambda n: {"a": [np.arange(3) + n, None]},
        lambda n: SimpleNamespace(words={str(n), "x"}),
    ],
)
def test_checksum_depends_only_on_content(wrap):
    first, same, other = (Checksum().add(wrap(n)) for n in (1, 1, 2))
    assert first.value == same.value != other.value
    assert not first.opaque
