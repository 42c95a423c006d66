"""In-memory backups of other nodes' state records, so that losing a node loses no per-rank state.

The latest three steps are kept per rank and worker. A replaced worker's records stay until its replacement
has sent newer ones. The controller assigns backup nodes (`Announce.keepers`). The store is not persisted:
workers resend their latest records to a restarted agent.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from keepstep.agent.peers.chunk_pool import ChunkPool
from keepstep.wire.backup_frames import RecordSent
from keepstep.wire.chunks import digests_of

KEPT_STEPS = 3
# How many steps ahead a replacement must be before its predecessor's records are dropped.
SUPERSEDED_STEPS = 2
MAX_KEPT_BYTES = 4 << 30

_StepKey = tuple[int, str]


@dataclass(slots=True)
class _Player:
    """The records from one worker, oldest step first."""

    generation: int = 0
    newest_step: int = -1
    steps: dict[_StepKey, dict[str, RecordSent]] = field(default_factory=dict)

    @property
    def bytes(self) -> int:
        return sum(len(record.payload) for kinds in self.steps.values() for record in kinds.values())


class KeptRecords:
    """A size-limited store of state records.

    `generation_of(rank, worker, claimed)` returns the generation in which a worker ran the rank, given the
    one it claims. A negative result means that the worker is not yet known to run the rank. Its records are
    stored but never evict others.
    """

    def __init__(
        self,
        limit_bytes: int = MAX_KEPT_BYTES,
        standing: Callable[[int, int, int], int] = lambda rank, worker, claimed: claimed,
    ) -> None:
        self._limit_bytes = limit_bytes
        self._standing = standing
        self.chunks = ChunkPool()
        self._ranks: dict[int, dict[int, _Player]] = {}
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
        player = self._ranks.get(record.rank, {}).get(worker)
        key = (record.step, record.lineage)
        old = player.steps.get(key, {}).get(record.kind) if player is not None else None
        growth = len(record.payload) - (0 if old is None else len(old.payload))
        known = self._standing(record.rank, worker, record.generation) >= 0
        complete = True
        if digests := digests_of(record.payload):
            record = replace(record, chunks=tuple(filter(None, map(self.chunks.get, digests))))
            complete = len(record.chunks) == len(digests)
        if known and (not complete or self._bytes + growth > self._limit_bytes):
            self._drop_where(lambda other: other.newest_step + KEPT_STEPS < record.step)
        if not complete or self._bytes + growth > self._limit_bytes:
            return False
        players = self._ranks.setdefault(record.rank, {})
        player = players.setdefault(worker, player or _Player())
        kinds = player.steps.pop(key, {})  # reinsert so that it becomes the latest
        kinds[record.kind] = record
        player.steps[key] = kinds
        self._bytes += growth
        player.generation = max(player.generation, record.generation)
        player.newest_step = record.step
        while len(player.steps) > KEPT_STEPS:
            gone = player.steps.pop(next(iter(player.steps)))
            self._bytes -= sum(len(one.payload) for one in gone.values())
        self._drop_superseded(record.rank, worker)
        return True

    def announce(self, generation: int, fresh: bool, published: int) -> None:
        """Drop the records that predate a full restart or the step `published`.

        Every rank has reached `published`, so earlier records are never needed again.
        """
        if fresh:
            self._fresh_since = max(self._fresh_since, generation)
        self._drop_where(
            lambda player: player.generation < self._fresh_since or player.newest_step < published
        )

    def of_rank(self, rank: int) -> list[tuple[int, int, RecordSent, bool]]:
        """Return (worker, generation, record, final) for each record of a rank, most recent worker first.

        `final` means that no better record for that step can follow, usually because the worker sent a later
        step.
        """
        found = []
        players = self._ranks.get(rank, {})
        standings = self._standings(rank)
        for worker in sorted(players, key=standings.__getitem__, reverse=True):
            player = players[worker]
            last = next(reversed(player.steps), None)
            for key, kinds in reversed(player.steps.items()):
                found += [
                    (worker, standings[worker], record, key != last or record.kind == "start")
                    for record in kinds.values()
                ]
        return found

    def _standings(self, rank: int) -> dict[int, int]:
        players = self._ranks.get(rank, {})
        return {worker: self._standing(rank, worker, one.generation) for worker, one in players.items()}

    def _drop_superseded(self, rank: int, by: int) -> None:
        players, standings = self._ranks[rank], self._standings(rank)
        newest_step = players[by].newest_step
        for worker, standing in standings.items():
            behind = newest_step >= players[worker].newest_step + SUPERSEDED_STEPS
            if behind and 0 <= standing < standings[by]:
                self._drop(players, worker)

    def _drop_where(self, useless: Callable[[_Player], bool]) -> None:
        for players in self._ranks.values():
            for worker, player in list(players.items()):
                if useless(player):
                    self._drop(players, worker)
        self._ranks = {rank: players for rank, players in self._ranks.items() if players}

    def _drop(self, players: dict[int, _Player], worker: int) -> None:
        self._bytes -= players.pop(worker).bytes
