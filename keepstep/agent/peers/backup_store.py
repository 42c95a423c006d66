"""In-memory backups of other nodes' state records, so that losing a node loses no per-rank state.

The latest three steps are kept per rank and worker. A replaced worker's records stay until its replacement
has sent newer ones. The controller assigns backup nodes (`Announce.backups_of`). The store is not
persisted: workers resend their latest records to a restarted agent.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from keepstep.wire.backup_frames import RecordSent
from keepstep.wire.chunks import Chunk, digests_of

KEPT_STEPS = 3
# How many steps ahead a replacement must be before its predecessor's records are dropped.
SUPERSEDED_STEPS = 2
MAX_KEPT_BYTES = 4 << 30

_StepKey = tuple[int, str]
MAX_POOL_BYTES = min(32 << 30, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 4)
_OVERHEAD_BYTES = 512  # bookkeeping per chunk


class ChunkPool:
    """Holds each distinct chunk once, for as long as a record or a connection refers to it."""

    def __init__(self, limit_bytes: int = MAX_POOL_BYTES) -> None:
        self.used_bytes = 0
        self._limit_bytes = limit_bytes
        self._chunks: weakref.WeakValueDictionary[bytes, Chunk] = weakref.WeakValueDictionary()

    def get(self, digest: bytes) -> Chunk | None:
        """Return the chunk with this digest, if it is held."""
        return self._chunks.get(digest)

    def add(self, data: bytes) -> Chunk | None:
        """Return the chunk with this content, or None if the pool is full."""
        chunk = Chunk(data)
        if (known := self.get(chunk.digest)) is not None:
            return known
        size_bytes = len(data) + _OVERHEAD_BYTES
        if self.used_bytes + size_bytes > self._limit_bytes:
            return None
        self.used_bytes += size_bytes
        self._chunks[chunk.digest] = chunk
        weakref.finalize(chunk, self._release, size_bytes)
        return chunk

    def _release(self, size_bytes: int) -> None:
        self.used_bytes -= size_bytes


@dataclass(slots=True)
class _WorkerRecords:
    """The records from one worker, oldest step first."""

    generation: int = 0
    newest_step: int = -1
    steps: dict[_StepKey, dict[str, RecordSent]] = field(default_factory=dict)

    @property
    def bytes(self) -> int:
        return sum(len(record.payload) for kinds in self.steps.values() for record in kinds.values())


class BackupStore:
    """A size-limited store of state records.

    `generation_of(rank, worker, claimed)` returns the generation in which a worker ran the rank, given the
    one it claims. A negative result means that the worker is not yet known to run the rank. Its records are
    stored but never evict others.
    """

    def __init__(
        self,
        limit_bytes: int = MAX_KEPT_BYTES,
        generation_of: Callable[[int, int, int], int] = lambda rank, worker, claimed: claimed,
    ) -> None:
        self._limit_bytes = limit_bytes
        self._generation_of = generation_of
        self.chunks = ChunkPool()
        self._ranks: dict[int, dict[int, _WorkerRecords]] = {}
        self._fresh_since = 0
        self._bytes = 0

    @property
    def bytes(self) -> int:
        """The total size of the stored records."""
        return self._bytes

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks that have records here."""
        return tuple(sorted(self._ranks))

    def keep(self, worker: int, record: RecordSent) -> bool:
        """Store a record, replacing one with the same step, lineage and kind.

        Returns False if the record predates the last full restart or there is no room for it.
        """
        if record.generation < self._fresh_since:
            return False
        entry = self._ranks.get(record.rank, {}).get(worker)
        key = (record.step, record.lineage)
        old = entry.steps.get(key, {}).get(record.kind) if entry is not None else None
        growth = len(record.payload) - (0 if old is None else len(old.payload))
        known = self._generation_of(record.rank, worker, record.generation) >= 0
        complete = True
        if digests := digests_of(record.payload):
            record = replace(record, chunks=tuple(filter(None, map(self.chunks.get, digests))))
            complete = len(record.chunks) == len(digests)
        if known and (not complete or self._bytes + growth > self._limit_bytes):
            self._drop_where(lambda other: other.newest_step + KEPT_STEPS < record.step)
        if not complete or self._bytes + growth > self._limit_bytes:
            return False
        by_worker = self._ranks.setdefault(record.rank, {})
        entry = by_worker.setdefault(worker, entry or _WorkerRecords())
        kinds = entry.steps.pop(key, {})  # reinsert so that it becomes the latest
        kinds[record.kind] = record
        entry.steps[key] = kinds
        self._bytes += growth
        entry.generation = max(entry.generation, record.generation)
        entry.newest_step = record.step
        while len(entry.steps) > KEPT_STEPS:
            gone = entry.steps.pop(next(iter(entry.steps)))
            self._bytes -= sum(len(one.payload) for one in gone.values())
        self._drop_superseded(record.rank, worker)
        return True

    def announce(self, fresh_since: int, published: int) -> None:
        """Drop the records that predate the full restart in generation `fresh_since`, or the step `published`.

        Every rank has reached `published`, so earlier records are never needed again.
        """
        self._fresh_since = max(self._fresh_since, fresh_since)
        self._drop_where(lambda entry: entry.generation < self._fresh_since or entry.newest_step < published)

    def of_rank(self, rank: int) -> list[tuple[int, int, RecordSent, bool]]:
        """Return (worker, generation, record, final) for each record of a rank, most recent worker first.

        `final` means that no better record for that step can follow, usually because the worker sent a later
        step.
        """
        found = []
        by_worker = self._ranks.get(rank, {})
        generations = self._generations(rank)
        for worker in sorted(by_worker, key=generations.__getitem__, reverse=True):
            entry = by_worker[worker]
            last = next(reversed(entry.steps), None)
            for key, kinds in reversed(entry.steps.items()):
                found += [
                    (worker, generations[worker], record, key != last or record.kind == "start")
                    for record in kinds.values()
                ]
        return found

    def _generations(self, rank: int) -> dict[int, int]:
        by_worker = self._ranks.get(rank, {})
        return {
            worker: self._generation_of(rank, worker, one.generation) for worker, one in by_worker.items()
        }

    def _drop_superseded(self, rank: int, by: int) -> None:
        by_worker, generations = self._ranks[rank], self._generations(rank)
        newest_step = by_worker[by].newest_step
        for worker, generation_of in generations.items():
            behind = newest_step >= by_worker[worker].newest_step + SUPERSEDED_STEPS
            if behind and 0 <= generation_of < generations[by]:
                self._drop(by_worker, worker)

    def _drop_where(self, obsolete: Callable[[_WorkerRecords], bool]) -> None:
        for by_worker in self._ranks.values():
            for worker, entry in list(by_worker.items()):
                if obsolete(entry):
                    self._drop(by_worker, worker)
        self._ranks = {rank: by_worker for rank, by_worker in self._ranks.items() if by_worker}

    def _drop(self, by_worker: dict[int, _WorkerRecords], worker: int) -> None:
        self._bytes -= by_worker.pop(worker).bytes
