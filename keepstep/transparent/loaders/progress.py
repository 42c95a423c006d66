"""What it takes to bring a new worker to where another one was: a checkpoint and the messages since."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from itertools import repeat
from typing import Any, NamedTuple

from keepstep.transparent.loaders.copies import CopyOffer, LatestCopy
from keepstep.transparent.loaders.packing import pack, unpack
from keepstep.transparent.loaders.seeds import Seed

CHUNK_ENTRIES = 128
CHECKED_BYTES = 1 << 20  # beyond this, a stream's entries before its copy lose their checksums
UNCHECKED = -1  # in place of such a checksum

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
        offer: In place of `checkpoint`, one that is stored beside the snapshots.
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
    offer: CopyOffer | None = None


class SeededRequest(NamedTuple):
    """Replaces a packed request in a `Progress`, if its receipt has seeds."""

    request: bytes
    seeds: tuple[Seed, ...]


class StopRecording:
    """Tells a worker to make no more checksums and checkpoints. It gets no reply."""


class Repeating(NamedTuple):
    """A restarted worker's report of the messages that it has repeated since its last one."""

    worker: int
    messages: int
    doubt: str


class RepeatMore(NamedTuple):
    """Tells a worker that has read ahead to repeat further entries. It answers with another `CaughtUp`.

    Attributes:
        left_shadow_root: That of the sandbox in which the worker was started, if the rank has left it.
    """

    entries: list[Entry]
    left_shadow_root: str | None


class CaughtUp(NamedTuple):
    """A restarted worker's report. `doubt` says why it may differ from its predecessor.

    `other_checksum` is that of the first batch that has come out differently, if any.
    """

    worker: int
    doubt: str
    other_checksum: int | None


class Progress:
    """The messages to one worker whose replies the script has consumed.

    Attributes:
        opening: Those up to the first request for a batch. They are repeated before a checkpoint is loaded.
        work_s: How long the worker took for those since the checkpoint.
        size_bytes: Roughly how much memory those take.
        copy: A later state than the checkpoint. It may vanish, so the entries before it are kept.
    """

    def __init__(self) -> None:
        self.opening: tuple[Entry, ...] = ()
        self.checkpoint: bytes | None = None
        self.work_s = 0.0
        self.size_bytes = 0
        self.copy = LatestCopy()
        self._is_open = False
        self._run: tuple[bytes, int] = (b"", 0)  # a request that stands for this many before the chunks
        self._is_uniform = True  # the oldest chunk may continue the run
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
            self.copy = LatestCopy()
            self._run = (b"", 0)
            self._is_uniform = True
        elif receipt.offer is not None:
            self.copy.add(receipt.offer, self.entry_count, work_s=self.work_s)
        self.work_s += receipt.work_s
        self._tail += (entry,)
        if len(self._tail) == CHUNK_ENTRIES:
            self._chunks, self._tail = (*self._chunks, zlib.compress(pack(self._tail), 1)), ()
            self.size_bytes += len(self._chunks[-1])
            for _ in range(2):  # more than have been added
                self._extend_run()

    @property
    def entry_count(self) -> int:
        """The number of entries after the checkpoint, or after the opening if there is none."""
        return self._run[1] + CHUNK_ENTRIES * len(self._chunks) + len(self._tail)

    @property
    def rereading_s(self) -> float:
        """How long the worker took for the messages that a new one would repeat."""
        point = self.copy.point
        return self.work_s - (0.0 if point is None else point.work_s - point.restart_s)

    def _extend_run(self) -> None:
        """Replace the oldest chunk by a count. A stream's requests differ only in their numbers."""
        if self.size_bytes <= CHECKED_BYTES or not self._is_uniform:
            return
        first, count = self._run
        if (point := self.copy.point) is None or point.position < count + CHUNK_ENTRIES:
            return
        messages = [message for message, _ in unpack(zlib.decompress(self._chunks[0]))]
        first = first or messages[0]
        requests = [unpack(message) for message in (first, *messages)]
        contents = {pack(request[1:]) if type(request) is tuple else None for request in requests}
        self._is_uniform = len(contents) == 1 and None not in contents
        if self._is_uniform:
            self.size_bytes -= len(self._chunks[0])
            self._chunks = self._chunks[1:]
            self._run = (first, count + CHUNK_ENTRIES)

    def entries(self, start: int = 0) -> Iterator[Entry]:
        """Yield the entries that `entry_count` counts, except for the first `start`."""
        request, count = self._run
        yield from repeat((request, UNCHECKED), count - start)
        start -= count
        for chunk in self._chunks:
            if start < CHUNK_ENTRIES:
                yield from unpack(zlib.decompress(chunk))[max(start, 0) :]
            start -= CHUNK_ENTRIES
        yield from self._tail[max(start, 0) :]

    def entries_after(self, earlier: Progress) -> list[Entry] | None:
        """Return what a worker must repeat to get here from `earlier`, or None if these entries do not reach there."""
        count = earlier.entry_count
        if (self.opening, self.checkpoint) != (earlier.opening, earlier.checkpoint):
            return None
        # Equal checkpoints may be of different moments, which the last common entry reveals.
        last = list(earlier.entries(max(count - 1, 0)))
        entries = list(self.entries(max(count - 1, 0)))
        return entries[len(last) :] if entries[: len(last)] == last else None

    def message_count(self) -> int:
        """Return how many messages a new worker repeats."""
        point = self.copy.point
        return len(self.opening) + self.entry_count - (0 if point is None else point.position)

    def state(self) -> tuple[Any, ...]:
        state = self.opening, self.checkpoint, self.work_s, self._is_open, self._chunks, self._tail
        copy = self.copy.capture()
        return state if copy is None else (*state, copy, self._run)

    @classmethod
    def from_state(cls, state: tuple[Any, ...]) -> Progress:
        self = cls()
        self.opening, self.checkpoint, self.work_s, self._is_open, self._chunks, self._tail = state[:6]
        if state[6:]:
            self.copy = LatestCopy(state[6])
            self._run = state[7]
        self.size_bytes = sum(map(len, self._chunks))
        return self
