"""`SurvivorExchange`: the reports that survivors send each other while the replacements warm up."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Set

from keepstep.core.worker.takeover import SurvivorReport
from keepstep.worker.groups.store import AgentStore

_PREFIX = "survivors/"


class SurvivorExchange:
    """One rank's part in the exchange of one generation. Store errors propagate, as when a newer one begins.

    Attributes:
        lost_rank: The replaced rank whose mirror this survivor looks up, if any. No two look up the same.
    """

    def __init__(self, store: AgentStore, rank: int, world_size: int, replaced: Set[int]) -> None:
        self._store = store
        self._index = rank - sum(other < rank for other in replaced)
        self._count = world_size - len(replaced)
        self._round = 0
        self.lost_rank = sorted(replaced)[self._index] if self._index < len(replaced) else None

    @classmethod
    def join(
        cls, store: AgentStore, rank: int, world_size: int, replaced: Set[int]
    ) -> SurvivorExchange | None:
        """Return the exchange, or None if this rank must vote first. Every rank that has ever voted must call this.

        After a failure during a recovery, ranks may disagree on which are `replaced`. The first to arrive decides whom
        all wait for. A rank that disagrees sends an empty report, which leaves all restarts to the vote.
        """
        agreed = set(json.loads(store.compare_set(f"{_PREFIX}replaced", "", json.dumps(sorted(replaced)))))
        if not agreed or rank in agreed:
            return None
        exchange = cls(store, rank, world_size, agreed)
        if agreed != replaced:
            exchange._send(None)
            return None
        return exchange

    def next_round(self, own: SurvivorReport, limit_s: float) -> list[SurvivorReport] | None:
        """Return the reports of all survivors, or None if one is empty."""
        self._send(dataclasses.asdict(own))
        parts = self._store.gather(f"{_PREFIX}{self._round}/", self._count, limit_s)
        self._round += 1
        reports = [json.loads(part) for part in parts]
        return None if None in reports else [SurvivorReport(**fields) for fields in reports]

    def _send(self, fields: dict[str, object] | None) -> None:
        self._store.set(f"{_PREFIX}{self._round}/{self._index}", json.dumps(fields))
