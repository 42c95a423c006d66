"""Finds a rank's state records on this node, in workers' shared memory or in backups for other nodes.

This serves both local workers and other agents, and never uses the network.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from keepstep.agent.peers.backup_store import BackupStore
from keepstep.agent.undo.service import UndoLogService
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.wire.chunks import Chunk
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.messages import NEWEST, PeerFetch, PeerFetched


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordMatch:
    """A matching state record. `node` is its location ("" for this node). Other fields are as in PeerFetched."""

    kind: str
    step: int
    worker: int
    played: int
    sequence: int
    final: bool
    data: bytes
    node: str = ""

    @property
    def order(self) -> tuple[bool, bool, int, bool, int]:
        """The sort key, with the best record lowest.

        A "start" record is preferred because it includes the changes made at the end of the step block. Ties
        go to the most recent worker, then to a final record. Records from a worker that is not known to have
        run the rank come last.
        """
        return (self.played < 0, self.kind != "start", -self.played, not self.final, -self.sequence)

    def sort_key(self, lineage: str) -> tuple[int, ...]:
        """The sort key among the results of a request for `lineage`, with the best record lowest."""
        return (-self.played, -self.step, *self.order) if lineage == NEWEST else self.order

    def describe(self) -> str:
        where = f" on {self.node}" if self.node else ""
        return f"{self.kind} of step {self.step}, saved by worker {self.worker}{where}"


class LocalRecords:
    """Looks up state records. `segment_of` returns the segment of a local worker, live or dead."""

    def __init__(
        self,
        announcements: AnnouncedMembership,
        segment_of: Callable[[int], WorkerSegment | None],
        backups: BackupStore,
    ) -> None:
        self._announcements = announcements
        self._segment_of = segment_of
        self._backups = backups
        #: `UndoLogService.answer`
        self.recent_changes: Callable[[list[int]], bytes] = UndoLogService(dict).answer

    def find(self, rank: int, lineage: str) -> RecordMatch | None:
        """Return the best local record with this lineage, or with `NEWEST` the newest of any lineage."""
        matching = [found for stored, found in self._all(rank) if lineage in (stored, NEWEST)]
        best = min(matching, key=lambda found: found.sort_key(lineage), default=None)
        if best is not None and lineage == NEWEST and self._segment_of(best.worker) is None:
            return replace(best, final=False)  # a backup may lag behind the worker's own node
        return best

    def chunk(self, rank: int, digest: bytes) -> bytes | None:
        """Return a chunk of one of the rank's large records, if it is on this node."""
        if (backups := self._backups.chunks.get(digest)) is not None:
            return backups.data
        for worker in self._announcements.rank_history(rank):
            segment = self._segment_of(worker)
            data = None if segment is None else segment.chunks.read(digest)
            if data is not None and Chunk(data).digest == digest:  # a worker may have died while writing it
                return data
        return None

    def step_values(self, rank: int, lineage: str) -> bytes | None:
        """Return what a local worker of the rank has left of the step after `lineage`."""
        segments = map(self._segment_of, self._announcements.rank_history(rank))
        found = (segment.step_values(lineage) for segment in segments if segment is not None)
        return next(filter(None, found), None)

    def is_local(self, worker: int) -> bool:
        """Return whether a worker's segment is on this node."""
        return self._segment_of(worker) is not None

    def steps(self, rank: int) -> tuple[int, ...]:
        """Return the steps of all local records of a rank, regardless of lineage."""
        return tuple(sorted({found.step for _, found in self._all(rank)}))

    def answer(self, fetch: PeerFetch) -> PeerFetched:
        """Reply to another agent. Returns no record if this node has missed a full restart."""
        if fetch.fresh_since > self._announcements.fresh_since and self._announcements.newest is not None:
            return PeerFetched(data=None)
        if fetch.what == "values":
            return PeerFetched(data=self.step_values(fetch.rank, fetch.lineage))
        if fetch.what == "changes":
            return PeerFetched(data=self.recent_changes(self._announcements.rank_history(fetch.rank)))
        found = self.find(fetch.rank, fetch.lineage)
        if found is None:
            return PeerFetched(data=None, steps=self.steps(fetch.rank))
        return PeerFetched(
            data=found.data,
            kind=found.kind,
            step=found.step,
            worker=found.worker,
            played=found.played,
            final=found.final,
        )

    def _all(self, rank: int) -> list[tuple[str, RecordMatch]]:
        """Return (lineage, record) for every local record of a rank."""
        membership = self._announcements
        matches = [
            (
                record.lineage,
                RecordMatch(
                    kind=record.kind,
                    step=record.step,
                    worker=worker,
                    played=membership.last_generation(rank, worker),
                    sequence=record.sequence,
                    final=True,  # a segment holds everything that its worker wrote
                    data=record.payload,
                ),
            )
            for worker in membership.rank_history(rank)
            if (segment := self._segment_of(worker)) is not None
            for record in segment.records()
        ]
        for worker, generation, record, final in self._backups.of_rank(rank):
            found = RecordMatch(
                kind=record.kind,
                step=record.step,
                worker=worker,
                played=generation,
                sequence=record.sequence,
                final=final,
                data=record.payload,
            )
            matches.append((record.lineage, found))
        return matches
