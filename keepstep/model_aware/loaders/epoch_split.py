"""How ranks divide an epoch's samples, and how to divide the rest of it after a change of world or batch size.

The samplers covered here deal out an order that does not depend on the ranks. So after any number of batches, the
ranks together have consumed a prefix of that order, and its length is all that a resized job has to know.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sized
from typing import Any, NamedTuple

from torch.utils.data import BatchSampler, DistributedSampler, Sampler

from keepstep.errors import UsageError

RESIZABLE = "a plain DataLoader with a DistributedSampler or run.batch_sampler()"


class EpochSplit(NamedTuple):
    """The division of an epoch into the ranks' batches. Checkpoints store the fields in this order.

    Attributes:
        shards: The number of ranks that read different data.
        global_batch: The samples in one batch of all shards together.
        drop_last: A short last batch is dropped.
        equalize: How `DistributedSampler` makes the shards equally long, "pad" or "drop". Empty if they may differ.
        batched: False for `batch_size=None`, where a batch is one index and not a list.
    """

    samples: int
    shards: int
    global_batch: int
    drop_last: bool
    equalize: str = ""
    batched: bool = True

    def length(self, samples: int) -> int:
        """Return how many indices all shards read of `samples` remaining ones, after padding or dropping."""
        if self.equalize:
            samples += -samples % self.shards if self.equalize == "pad" else -(samples % self.shards)
        last = samples % self.global_batch
        return samples - last + (max(last, self.shards) if last and not self.drop_last else 0)

    def batch_count(self, samples: int) -> int:
        """Return how many batches each shard reads of `samples` remaining ones."""
        return -(-self.length(samples) // self.global_batch)

    def batches(self, order: list[int], shard: int) -> Iterator[Any]:
        """Yield the batches of one shard of `order`. Padding repeats its first indices."""
        length = self.length(len(order))
        if length > len(order):
            order = order + list(itertools.islice(itertools.cycle(order), length - len(order)))
        for start in range(0, length, self.global_batch):
            batch = order[start + shard : min(start + self.global_batch, length) : self.shards]
            yield batch if self.batched else batch[0]


class EpochResize(NamedTuple):
    """A resume that has changed the number of batches in an epoch.

    Attributes:
        old_done: The batches before the position, had all epochs been of the saved length.
        new_done: The same for the new length.
        new_total: The batches of all epochs at the new length, or None if the loop has no last epoch.
    """

    epoch: int
    old_done: int
    new_done: int
    new_total: int | None

    @classmethod
    def between(
        cls, old: EpochSplit, new: EpochSplit, *, epoch: int, offset: int, epochs: int | None
    ) -> EpochResize | None:
        """Describe a change after `offset` samples of `epoch`. Returns None if the length stays the same."""
        old_length = old.batch_count(old.samples)
        new_length = new.batch_count(new.samples)
        if old_length == new_length:
            return None
        return cls(
            epoch=epoch,
            old_done=(epoch + 1) * old_length - old.batch_count(old.samples - offset),
            new_done=(epoch + 1) * new_length - new.batch_count(new.samples - offset),
            new_total=None if epochs is None else epochs * new_length,
        )


class GlobalBatchSampler(Sampler[list[int]]):
    """Yields one rank's share of batches that are the same at every world size. See `Run.batch_sampler`."""

    def __init__(
        self,
        dataset: Sized,
        global_batch_size: int,
        num_replicas: int,
        rank: int,
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
    ) -> None:
        if not isinstance(dataset, Sized):
            raise UsageError(
                f"run.batch_sampler() requires a dataset with a length, not {type(dataset).__name__}."
            )
        if type(global_batch_size) is not int or global_batch_size < num_replicas:
            raise UsageError(
                f"run.batch_sampler(): global_batch_size is {global_batch_size!r}, but it must be an integer of "
                f"at least {num_replicas}, so that every rank gets a sample."
            )
        self.dataset, self.global_batch_size = dataset, global_batch_size
        # Under these names, the promotion of a hot spare finds and updates the rank.
        self.num_replicas, self.rank = num_replicas, rank
        self.shuffle, self.seed, self.drop_last = shuffle, seed, drop_last
        self.epoch = 0

    @property
    def split(self) -> EpochSplit:
        return EpochSplit(len(self.dataset), self.num_replicas, self.global_batch_size, self.drop_last)

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[list[int]]:
        return self.split.batches(epoch_order(self), self.rank)

    def __len__(self) -> int:
        return self.split.batch_count(len(self.dataset))


def _iterates_as(sampler: Any, kind: type[Sampler[Any]]) -> bool:
    return getattr(type(sampler), "__iter__", None) is kind.__iter__


def sharding_sampler(sampler: Any) -> Any:
    """Return the sampler inside PyTorch's `BatchSampler`, or any other sampler itself."""
    return sampler.sampler if _iterates_as(sampler, BatchSampler) else sampler


def split_of(sampler: Any) -> EpochSplit | None:
    """Return the split that a loader's sampler or batch sampler makes, or None if that is unknown."""
    if _iterates_as(sampler, GlobalBatchSampler):
        return sampler.split
    inner = sharding_sampler(sampler)
    if not _iterates_as(inner, DistributedSampler):
        return None
    batched, shards = inner is not sampler, int(inner.num_replicas)
    if abs(inner.total_size - len(inner.dataset)) >= shards:
        return None  # the script has shortened or lengthened its epochs
    return EpochSplit(
        samples=len(inner.dataset),
        shards=shards,
        global_batch=shards * (int(sampler.batch_size) if batched else 1),
        drop_last=batched and bool(sampler.drop_last),
        equalize="drop" if inner.drop_last else "pad",
        batched=batched,
    )


def epoch_order(sampler: Any) -> list[int]:
    """Return the indices of all ranks in the current epoch of a sampler that has a split."""
    inner = sharding_sampler(sampler)
    whole: DistributedSampler[int] = DistributedSampler(inner.dataset, 1, 0, inner.shuffle, inner.seed)
    whole.set_epoch(inner.epoch)
    return list(whole)


def remaining_batches(sampler: Any, offset: int) -> Iterator[Any]:
    """Return this rank's batches of the current epoch without its first `offset` samples."""
    split = split_of(sampler)
    assert split is not None
    return split.batches(epoch_order(sampler)[offset:], sharding_sampler(sampler).rank)
