"""Datasets whose batches depend on each kind of state that a loader worker can have."""

import hashlib
import itertools
import os
import random

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset, get_worker_info

from keepstep.transparent.snapshot.rules import rule_for

SIZE = 400
calls = 0
scale = 1


def noise():
    return random.random() + np.random.rand() + torch.rand(()).item()


class Augmented(Dataset):
    """Uses the global generators, its own, and an attribute that the script may change."""

    def __init__(self, log=None):
        self.values = torch.arange(SIZE * 20.0).reshape(SIZE, 20)
        self.own = {"numpy": np.random.default_rng(1), "others": [random.Random(2), torch.Generator()]}
        self.epoch, self.log = 0, log

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        if self.log is not None:
            with open(self.log, "ab") as log:
                log.write(b".")
        python, generator = self.own["others"]
        own = self.own["numpy"].random() + python.random() + torch.rand((), generator=generator).item()
        return self.values[index] + noise() + own + self.epoch * scale


def as_array(rows):
    """Collate into something that is cheaper to send than a tensor."""
    return np.array([float(row["x"] if isinstance(row, dict) else row[0]) for row in rows])


class Picklable(Dataset):
    """Has no torch.Generator, which PyTorch cannot send to a spawned process."""

    def __init__(self, log=None):
        self.values, self.own, self.count = torch.arange(SIZE * 1.0), np.random.default_rng(1), 0

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        self.count += 1
        return self.values[index : index + 1] + noise() + self.own.random() + self.count // 170


class AsksForRule(Picklable):
    def __getitem__(self, index):
        return rule_for(type("Tokenizer", (), {"__module__": "tokenizers"})) is not None


def seed_worker(number):
    get_worker_info().dataset.own["numpy"] = np.random.default_rng(torch.initial_seed())


class Counting(Augmented):
    """Accumulates state in the worker, in ways that only show later."""

    def __init__(self, log=None):
        super().__init__(log)
        self.visits, self.recent, self.serial = [0] * SIZE, [], itertools.count()

    def __getitem__(self, index):
        global calls
        calls += 1
        self.visits[index] += 1
        self.recent = [*self.recent[-3:], index]
        late = calls // 250 + next(self.serial) // 270
        return super().__getitem__(index) + self.visits[index] + sum(self.recent) + late


class LazyHandle(Augmented):
    """Opens a native object in the worker, as datasets over HDF5 or LMDB do."""

    handle = None

    def __getitem__(self, index):
        if self.handle is None:
            self.handle, self.pid = hashlib.sha256(b"data"), os.getpid()
        assert self.pid == os.getpid()
        return super().__getitem__(index) + self.handle.digest()[index % 32]


class NativeCache(Augmented):
    def __init__(self, log=None):
        super().__init__(log)
        self.cache = {}

    def __getitem__(self, index):
        if index not in self.cache:
            self.cache[index] = hashlib.sha256(bytes(index))
        return super().__getitem__(index) + self.cache[index].digest()[0]


class SharedCounter(Augmented):
    def __init__(self, log=None):
        super().__init__(log)
        self.loaded = torch.zeros(()).share_memory_()

    def __getitem__(self, index):
        self.loaded += 1
        return super().__getitem__(index)


class Unseeded(Augmented):
    def __getitem__(self, index):
        return super().__getitem__(index) + np.random.default_rng().random()


class Shuffled(IterableDataset):
    """A generator with a shuffle buffer. The workers' shards have different lengths."""

    def __init__(self, log=None):
        self.source, self.passes = Augmented(log), 0

    def read(self):
        worker = get_worker_info().id
        for index in range(worker, SIZE - 150 * worker, 2):
            yield self.source[index]

    def __iter__(self):
        self.passes += 1
        buffer = []
        for item in self.read():
            buffer.append(item + self.passes)
            if len(buffer) > 5:
                yield buffer.pop(random.randrange(len(buffer)))
        yield from buffer


class NativeStream(Shuffled):
    """Its generator holds a native object, so it cannot be saved."""

    def read(self):
        digest = hashlib.sha256()
        for item in super().read():
            digest.update(b".")
            yield item + digest.digest()[0]


class Resumable(IterableDataset):
    """Implements the protocol of torchdata's StatefulDataLoader."""

    def __init__(self, log=None):
        self.source, self.position = Augmented(log), 0

    def __iter__(self):
        while self.position < SIZE // 2:
            self.position += 1
            yield self.source[self.position]
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Drawing:
    """A sampler that draws each index from the global generator when it is needed."""

    def __iter__(self):
        for _ in range(40):
            yield torch.randperm(SIZE)[0]


class Numbering:
    """A function for `map` that has state of its own."""

    def __init__(self):
        self.seen, self.generator = 0, random.Random(0)

    def __call__(self, row):
        self.seen += 1
        return {"x": row["x"] + 1000 * self.seen + self.generator.random()}


def jitter(row):
    return {"x": row["x"] + random.random()}


class Logged:
    def __init__(self, log):
        self.log = log

    def __call__(self, row):
        with open(self.log, "ab") as log:
            log.write(b".")
        return row


class SelfSeeded(IterableDataset):
    def __iter__(self):
        generator, remaining = random.Random(), list(range(20))
        while remaining:
            yield remaining.pop(generator.randrange(len(remaining)))


class Unreadable(list):
    """A batch whose items no checksum can reach."""

    def __getitem__(self, index):
        raise NotImplementedError
