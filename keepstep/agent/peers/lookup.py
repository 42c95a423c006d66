"""Finds the state record or replay log that a replacement needs, anywhere in the cluster.

The lookup checks this node first, and then asks other agents through `PeerQueries`. Results are ranked the same way
regardless of location, and the search stops early once no better result is possible.
"""

from __future__ import annotations

import json

from keepstep.agent.peers.queries import PeerQueries, PeerSearch
from keepstep.agent.peers.rank_state import LocalRecords, RecordMatch
from keepstep.agent.peers.replay_logs import ReplayLogs
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.wire.chunks import digests_of
from keepstep.wire.messages import NEWEST, WHOLE, Fetch, Fetched, PeerFetch, PeerFetched
from keepstep.wire.store_batch import pack_parts
from keepstep.wire.transport.framing import MAX_FRAME_BYTES

DEADLINE_S = 1.0  # in a small job
# The share of the deadline to keep waiting after the first match. A live agent replies soon, a lost node never.
GRACE_SHARE = 0.25


class StateLookup:
    """Serves the Fetch requests of this node's workers."""

    def __init__(
        self,
        announcements: AnnouncedMembership,
        records: LocalRecords,
        replay_logs: ReplayLogs,
        queries: PeerQueries,
    ) -> None:
        self._announcements = announcements
        self._records = records
        self._replay_logs = replay_logs
        self._queries = queries

    async def fetch(self, worker: int, fetch: Fetch, own_address: str = "") -> Fetched:
        """Return the reply for `worker`. Its `detail` describes the record and its location, or why none was
        found.
        """
        if fetch.what == "journal":
            return await self._replay_log(fetch)
        history = self._announcements.rank_history(fetch.rank)
        if fetch.what == "changes":
            return await self._recent_changes(worker, fetch, history)
        predecessor = next((other for other in history if other != worker), None)
        if fetch.what == "values":
            return await self._step_values(fetch, predecessor)
        search = _RecordSearch(
            self._peer_request(fetch),
            best=self._records.find(fetch.rank, fetch.lineage),
            steps=set(self._records.steps(fetch.rank)),
            predecessor=predecessor,
        )
        await self._queries.find(search)
        if (best := search.best) is None:
            return self._not_found(fetch, search, self._explain(fetch, search))
        holder = self._queries.addresses.get(best.node, own_address) if digests_of(best.data) else ""
        return Fetched(request=fetch.request, data=best.data, detail=best.describe(), holder=holder)

    async def _step_values(self, fetch: Fetch, predecessor: int | None) -> Fetched:
        search = _ValuesSearch(self._peer_request(fetch))
        search.data = self._records.step_values(fetch.rank, fetch.lineage)
        if predecessor is not None and not self._records.is_local(predecessor):
            await self._queries.ask(self._announcements.locations.holders("record", fetch.rank), search)
        return Fetched(request=fetch.request, data=search.data)

    async def _recent_changes(self, worker: int, fetch: Fetch, history: list[int]) -> Fetched:
        """Reply with the workers' numbers as JSON, newest first, followed by the answer of each node."""
        workers = [worker] if fetch.lineage == NEWEST else [other for other in history if other != worker]
        search = _ChangesSearch(self._peer_request(fetch), self._records.recent_changes(workers))
        if not all(map(self._records.is_local, workers)):
            await self._queries.ask(self._announcements.locations.hosts_of([fetch.rank]), search)
        return Fetched(
            request=fetch.request, data=pack_parts([json.dumps(workers).encode(), *search.answers])
        )

    async def _replay_log(self, fetch: Fetch) -> Fetched:
        whole = fetch.lineage == WHOLE
        if (data := self._replay_logs.claim(fetch.rank, whole=whole)) is not None:
            return Fetched(request=fetch.request, data=data)
        search = _LogSearch(self._peer_request(fetch))
        await self._queries.find(search)
        if search.data is None:
            return self._not_found(
                fetch, search, f"no replay log of rank {fetch.rank} is stored {self._where()}"
            )
        self._replay_logs.adopt(fetch.rank, search.data, whole=whole)
        return Fetched(request=fetch.request, data=search.data)

    def _peer_request(self, fetch: Fetch) -> PeerFetch:
        return PeerFetch(
            what=fetch.what,
            rank=fetch.rank,
            lineage=fetch.lineage,
            fresh_since=self._announcements.fresh_since,
        )

    def _not_found(self, fetch: Fetch, search: PeerSearch, reason: str) -> Fetched:
        detail = reason + search.describe_unanswered()
        if search.unanswered:
            self._queries.warn(detail)
        return Fetched(request=fetch.request, data=None, detail=detail)

    def _where(self) -> str:
        return "on any node" if self._queries.others() else "on this node"

    def _explain(self, fetch: Fetch, search: _RecordSearch) -> str:
        if not self._announcements.rank_history(fetch.rank):
            return f"no worker has run rank {fetch.rank} since the last full start"
        if fetch.lineage == NEWEST:
            return f"no state record of rank {fetch.rank} is stored {self._where()}"
        stored = (
            f"stored steps are {sorted(search.steps)}" if search.steps else f"none is stored {self._where()}"
        )
        return (
            f"no state record of rank {fetch.rank} matches lineage {fetch.lineage or '(initial)'}: {stored}"
        )


class _LogSearch(PeerSearch):
    """The search for a replay log, which ends with the first copy."""

    data: bytes | None = None

    @property
    def is_successful(self) -> bool:
        return self.data is not None

    def patience_s(self, extra_s: float) -> float:
        return 0.0 if self.is_successful else DEADLINE_S + extra_s

    def take(self, node: str, answer: PeerFetched) -> None:
        if self.data is None:
            self.data = answer.data


class _ValuesSearch(_LogSearch):
    """The search for a step's values. A recovery does not need them, so it waits only briefly."""

    def patience_s(self, extra_s: float) -> float:
        return GRACE_SHARE * super().patience_s(extra_s)


class _ChangesSearch(PeerSearch):
    """The search for the recent changes of a rank's workers, which only their own agents have."""

    def __init__(self, request: PeerFetch, own_answer: bytes) -> None:
        super().__init__(request)
        self.answers = [own_answer]

    @property
    def is_successful(self) -> bool:
        return True

    def patience_s(self, extra_s: float) -> float:
        return DEADLINE_S + extra_s

    def take(self, node: str, answer: PeerFetched) -> None:
        if answer.data is not None and sum(map(len, [*self.answers, answer.data])) < MAX_FRAME_BYTES // 2:
            self.answers.append(answer.data)


class _RecordSearch(PeerSearch):
    """The best record so far, and the steps seen. `predecessor` is the rank's previous worker."""

    def __init__(
        self, request: PeerFetch, *, best: RecordMatch | None, steps: set[int], predecessor: int | None
    ) -> None:
        super().__init__(request)
        self.best = best
        self.steps = steps
        self._predecessor = predecessor

    @property
    def is_successful(self) -> bool:
        return self.best is not None

    def patience_s(self, extra_s: float) -> float:
        if self.best is None:
            return DEADLINE_S + extra_s
        if self.best.final and self.best.worker == self._predecessor:  # no better record can exist
            return 0.0
        return GRACE_SHARE * (DEADLINE_S + extra_s)

    def take(self, node: str, answer: PeerFetched) -> None:
        self.steps.update(answer.steps)
        if answer.data is None:
            return
        found = RecordMatch(
            kind=answer.kind,
            step=answer.step,
            worker=answer.worker,
            played=answer.played,
            sequence=0,
            final=answer.final,
            data=answer.data,
            node=node,
        )
        lineage = self.request.lineage
        if self.best is None or found.sort_key(lineage) < self.best.sort_key(lineage):
            self.best = found
