"""What it takes to bring a new worker to where another one was: a checkpoint and the messages since."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import Any, NamedTuple

from keepstep.transparent.loaders.packing import pack, unpack
from keepstep.transparent.loaders.seeds import Seed

CHUNK_ENTRIES = 128

Entry = tuple[bytes, int | None]  # a packed message, and the checksum of the worker's reply


class Receipt(NamedTuple):
    """What a worker sends with each reply.

    Attributes:
        key: The first element of PyTorch's reply, usually the number of the batch.
        ended: The worker's stream has ended, so it ignores requests until the next epoch.
        checkpoint: The worker's state just before it handled the message, if it saved one.
        obstacle: Why it could not save one.
        omission: What its checkpoints leave out.
        shared: Its shared values.
        seeds: Those that a stream has chosen, if this is its first batch of an epoch.
    """

    worker: int
    key: Any
    checksum: int | None
    work_s: float
    ended: bool
    checkpoint: bytes | None
    obstacle: str
    omission: str
    shared: dict[str, Any]
    seeds: tuple[Seed, ...] = ()


class SeededRequest(NamedTuple):
    """Replaces a packed request in a `Progress`, if its receipt has seeds."""

    request: bytes
    seeds: tuple[Seed, ...]


class StopRecording:
    """Tells a worker to make no more checksums and checkpoints. It gets no reply."""


class Repeating(NamedTuple):
    """A restarted worker's report of how many messages it has repeated so far."""

    worker: int
    messages: int


class CaughtUp(NamedTuple):
    """A restarted worker's report. `doubt` says why it may differ from its predecessor."""

    worker: int
    doubt: str


class Progress:
    """The messages to one worker whose replies the script has consumed.

    Attributes:
        opening: Those up to the first request for a batch. They are repeated before a checkpoint is loaded.
        work_s: How long the worker took for those since the checkpoint.
        size_bytes: Roughly how much memory those take.
    """

    def __init__(self) -> None:
        self.opening: tuple[Entry, ...] = ()
        self.checkpoint: bytes | None = None
        self.work_s = 0.0
        self.size_bytes = 0
        self._is_open = False
        self._chunks: tuple[bytes, ...] = ()
        self._tail: tuple[Entry, ...] = ()

    def add(self, message: bytes, receipt: Receipt, *, is_request: bool) -> None:
        if receipt.seeds:
            message = pack(SeededRequest(message, receipt.seeds))
        entry = (message, receipt.checksum)
        if not self._is_open:
            self.opening, self._is_open = (*self.opening, entry), is_request
            return
        if receipt.checkpoint is not None:
            self.checkpoint, self._chunks, self._tail = receipt.checkpoint, (), ()
            self.work_s, self.size_bytes = 0.0, 0
        self.work_s += receipt.work_s
        self._tail += (entry,)
        if len(self._tail) == CHUNK_ENTRIES:
            self._chunks, self._tail = (*self._chunks, zlib.compress(pack(self._tail), 1)), ()
            self.size_bytes += len(self._chunks[-1])

    def entries(self) -> Iterator[Entry]:
        """Yield the entries after the checkpoint, or after the opening if there is none."""
        for chunk in self._chunks:
            yield from unpack(zlib.decompress(chunk))
        yield from self._tail

    def message_count(self) -> int:
        """Return how many messages a new worker repeats."""
        return len(self.opening) + CHUNK_ENTRIES * len(self._chunks) + len(self._tail)

    def state(self) -> tuple[Any, ...]:
        return self.opening, self.checkpoint, self.work_s, self._is_open, self._chunks, self._tail

    @classmethod
    def from_state(cls, state: tuple[Any, ...]) -> Progress:
        self = cls()
        self.opening, self.checkpoint, self.work_s, self._is_open, self._chunks, self._tail = state
        self.size_bytes = sum(map(len, self._chunks))
        return self
