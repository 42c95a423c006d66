"""Wrap a loader's sampler to skip consumed batches and to verify that its order is repeatable.

A running digest of the indices (stored as "trail" in the cursor's state) detects a sampler that does not
repeat its order. Drawing from a global generator during iteration is rejected, because those draws would
interleave with training's. No samples are loaded here.
"""

from __future__ import annotations

import collections
import functools
import time
import zlib
from collections.abc import Iterable, Iterator
from typing import Any

from keepstep.errors import UsageError
from keepstep.model_aware.loaders.epoch_split import remaining_batches
from keepstep.model_aware.loaders.loader_workers import SeededIndices
from keepstep.worker.tensors import generators

_WATCHED_BATCHES = 8  # how many batches of an epoch are checked for random draws by the sampler
_DIGEST_MASK = 2**63 - 1


class _Indices:
    """One pass over the loader's sampler or batch sampler, optionally skipping consumed batches."""

    def __init__(self, source: IndexSource, inner: Iterator[Any], skip: int) -> None:
        self._source = source
        self._inner = inner
        self._skip = skip
        self._drawn = 0
        self._digest = 0

    def __iter__(self) -> _Indices:
        return self

    def __next__(self) -> Any:
        self.prime()
        if self._source.last_allowed is not None and self._drawn > self._source.last_allowed:
            raise StopIteration  # PyTorch's prefetcher treats this as temporary and asks again later
        indices = self._next_inner()
        self._source.digests.append(self._digest)
        return self._source.with_seed(indices, self._drawn - 1)

    def prime(self) -> None:
        """Skip the consumed batches now. Idempotent. Raises UsageError if the sampler ends too early."""
        skip, self._skip = self._skip, 0
        for done in range(skip):
            try:
                self._next_inner()
            except StopIteration:
                raise UsageError(
                    f"The sampler ended after {done} batches, but {skip} batches of this epoch were "
                    "already consumed. Use the same dataset, sampler and batch size in every process."
                ) from None
        if skip:
            self._source.check_digest(self._digest)

    def _next_inner(self) -> Any:
        watched = self._drawn > 0 and self._source.still_watched(self._drawn)
        before = generators.capture() if watched else b""
        indices = next(self._inner)
        self._drawn += 1
        self._digest = _extend_digest(self._digest, indices)
        if watched and generators.capture() != before:
            raise UsageError(
                f"Sampler {self._source.name} draws from the global random generator during iteration. "
                "Its draws interleave with those of training, so its order cannot be repeated after a "
                "failure. Draw once at the start of __iter__, or give the sampler its own "
                "torch.Generator."
            )
        return indices


class IndexSource:
    """Replaces the loader's sampler or batch sampler. `digests` has one entry per batch not yet delivered."""

    def __init__(self, sampler: Any, name: str) -> None:
        self.sampler = sampler
        self.name = name  # for messages: the innermost sampler, which decides the order
        self.current: _Indices | None = None
        self.skip = 0
        self.offset = 0  # samples of this epoch that all ranks consumed before the last resize
        self.expected_digest: int | None = None
        self.idle_iters = 0  # calls of iter() to ignore, because a failure-free run does not make them
        self.fixed_seed: int | None = None
        self.seed: int | None = None  # attached to each batch's indices; None without worker processes
        self.epoch = 0
        self.digests: collections.deque[int] = collections.deque()
        self.last_allowed: int | None = None  # hold back the indices of later batches
        self._watch_until = _WATCHED_BATCHES
        self._pass_ns = 0

    def __iter__(self) -> Iterator[Any]:
        if self.idle_iters:
            self.idle_iters -= 1
            return iter(())
        self.digests.clear()
        self._pass_ns = time.time_ns()
        inner = remaining_batches(self.sampler, self.offset) if self.offset else iter(self.sampler)
        self.current = _Indices(self, inner, self.skip)
        return self.current

    def __len__(self) -> int:
        return len(self.sampler)

    def still_watched(self, drawn: int) -> bool:
        if drawn > self._watch_until:
            self._watch_until = 0
            return False
        return True

    def set_base_seed(self, seed: int) -> None:
        self.seed = seed if self.fixed_seed is None else self.fixed_seed

    def with_seed(self, indices: Any, batch: int) -> Any:
        return (
            indices
            if self.seed is None
            else SeededIndices(self.seed, self.epoch, batch, indices, self.name_of(batch))
        )

    def name_of(self, batch: int) -> str:
        """Return the name of one of the present pass's batches in the undo log."""
        return f"{self._pass_ns}/{batch}"

    def check_digest(self, digest: int) -> None:
        if self.expected_digest is not None and digest != self.expected_digest:
            raise UsageError(
                f"Sampler {self.name} did not repeat its order of epoch {self.epoch}. The dataset, "
                "seed and batch size must be unchanged, and the order must depend only on the sampler's "
                "arguments, set_epoch() and identically seeded random generators."
            )


def digest_of(batches: Iterable[Any]) -> int:
    """Return the running digest after the indices of `batches`."""
    return functools.reduce(_extend_digest, batches, 0)


def _extend_digest(digest: int, indices: Any) -> int:
    """Extend the epoch's running digest by one batch. Hashes of ints are the same in every process."""
    if type(indices) is list and indices and type(indices[0]) is int:
        return hash((digest, tuple(indices))) & _DIGEST_MASK
    if type(indices) is int:
        return hash((digest, indices)) & _DIGEST_MASK
    return hash((digest, zlib.crc32(repr(indices).encode()))) & _DIGEST_MASK
