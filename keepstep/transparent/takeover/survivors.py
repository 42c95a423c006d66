"""`SurvivorExchange`: the reports that survivors send each other while the replacements warm up."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence, Set

from keepstep.core.worker.takeover import SurvivorReport
from keepstep.worker.groups.exchange import CombinedExchange
from keepstep.worker.groups.store import AgentStore

_PREFIX = "survivors/"


class SurvivorExchange:
    """One rank's part in the exchange of one generation. Store errors propagate, as when a newer one begins.

    Attributes:
        lost_rank: The replaced rank whose mirror this survivor looks up, if any. No two look up the same.
    """

    def __init__(
        self, store: AgentStore, rank: int, world_size: int, replaced: Set[int], limit_s: float
    ) -> None:
        self._limit_s = limit_s
        self._store = store
        self._index = rank - sum(other < rank for other in replaced)
        self._count = world_size - len(replaced)
        self._round = 0
        self.lost_rank = sorted(replaced)[self._index] if self._index < len(replaced) else None

    @classmethod
    def join(
        cls, store: AgentStore, rank: int, world_size: int, replaced: Set[int], limit_s: float
    ) -> SurvivorExchange | None:
        """Return the exchange, or None if this rank must vote first. Every rank that has ever voted must call this.

        After a failure during a recovery, ranks may disagree on which are `replaced`. The first to arrive decides whom
        all wait for. A rank that disagrees sends an empty report, which leaves all restarts to the vote. It waits for
        the others too, because it may be the one that combines the reports.
        """
        agreed = set(json.loads(store.compare_set(f"{_PREFIX}replaced", "", json.dumps(sorted(replaced)))))
        if not agreed or rank in agreed:
            return None
        exchange = cls(store, rank, world_size, agreed, limit_s)
        if agreed != replaced:
            exchange.next_round(None)
            return None
        return exchange

    def next_round(self, own: SurvivorReport | None) -> list[SurvivorReport] | None:
        """Return the distinct reports of all survivors, or None if one is empty."""
        exchange = CombinedExchange(
            store=self._store,
            prefix=f"{_PREFIX}{self._round}/",
            index=self._index,
            count=self._count,
            timeout_s=self._limit_s,
        )
        self._round += 1
        encoded = json.dumps(None if own is None else dataclasses.asdict(own)).encode()
        reports = [json.loads(line) for line in exchange.combine(encoded, _distinct).splitlines()]
        return None if None in reports else [SurvivorReport(**fields) for fields in reports]


def _distinct(reports: Sequence[bytes]) -> bytes:
    """Drop repeated reports. Few remain in a job of any size, because a report does not name its rank."""
    return b"\n".join(dict.fromkeys(reports))
