"""Finds the state record or replay log that a replacement needs, anywhere in the cluster.

The lookup checks this node first, then queries all other agents in parallel under one deadline. Results are
ranked the same way regardless of location, and the search stops early once no better result is possible.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import dataclass, field

from keepstep.agent.peers.client import CALL_FAILURES, call
from keepstep.agent.peers.rank_state import LocalRecords, RecordMatch
from keepstep.agent.peers.replay_logs import ReplayLogs
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.wire.chunks import digests_of
from keepstep.wire.messages import NEWEST, WHOLE, Fetch, Fetched, PeerFetch, PeerFetched

DEADLINE_S = 1.0
# How long to keep waiting after the first match. A live agent replies within milliseconds, a lost node never.
GRACE_S = 0.25
MAX_CALLS = 64
MAX_ASKED_AT_ONCE = 8  # for the replay log of rank 0


class StateLookup:
    """Serves the Fetch requests of this node's workers."""

    def __init__(
        self,
        node: str,
        token: str,
        announcements: AnnouncedMembership,
        records: LocalRecords,
        replay_logs: ReplayLogs,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._node = node
        self._token = token
        self._announcements = announcements
        self._records = records
        self._replay_logs = replay_logs
        self._tls = tls
        self._calls = asyncio.Semaphore(MAX_CALLS)

    async def fetch(self, worker: int, fetch: Fetch, own_address: str = "") -> Fetched:
        """Return the reply for `worker`. Its `detail` describes the record and its location, or why none was
        found.
        """
        if fetch.what == "journal":
            return await self._replay_log(fetch)
        local = self._records.find(fetch.rank, fetch.lineage)
        search = _Search(fetch.lineage, local, set(self._records.steps(fetch.rank)))
        predecessor = next((w for w in self._announcements.rank_history(fetch.rank) if w != worker), None)
        if not search.ended(predecessor):
            async for node, answer in self._ask_all(
                self._peer_request(fetch), search.successful, self._others()
            ):
                search.take(node, answer)
                if search.ended(predecessor):
                    break
        if search.best is None:
            return Fetched(request=fetch.request, data=None, detail=self._explain(fetch, search))
        best = search.best
        holder = self._others().get(best.node, own_address) if digests_of(best.data) else ""
        return Fetched(request=fetch.request, data=best.data, detail=best.describe(), holder=holder)

    async def _replay_log(self, fetch: Fetch) -> Fetched:
        whole = fetch.lineage == WHOLE
        data = self._replay_logs.claim(fetch.rank, whole=whole)
        for nodes in self._search_order(fetch.rank):
            if data is not None:
                break
            async for _, answer in self._ask_all(self._peer_request(fetch), lambda: False, nodes):
                if answer is not None and answer.data is not None:
                    data = answer.data
                    self._replay_logs.adopt(fetch.rank, data, whole=whole)
                    break
        detail = "" if data is not None else f"no replay log of rank {fetch.rank} is stored on this node"
        if data is None and self._others():
            detail = f"no replay log of rank {fetch.rank} is stored on any node"
        return Fetched(request=fetch.request, data=data, detail=detail)

    def _search_order(self, rank: int) -> Iterator[Mapping[str, str]]:
        """Yield the agents to ask for a replay log, in turns.

        Every node of a transparent job needs the log of rank 0, and keeps it. Asking all would bring a copy from
        each. So a large job first asks the store's node, which usually runs rank 0, and its backup nodes.
        """
        newest = self._announcements.newest
        others = self._others()
        if newest is not None and rank == 0 and len(others) > MAX_ASKED_AT_ONCE:
            first = (newest.generation.store, *newest.backups_of(newest.generation.store))
            yield {node: others[node] for node in first if node in others}
        yield others

    def _peer_request(self, fetch: Fetch) -> PeerFetch:
        return PeerFetch(
            what=fetch.what,
            rank=fetch.rank,
            lineage=fetch.lineage,
            fresh_since=self._announcements.fresh_since,
        )

    def _others(self) -> Mapping[str, str]:
        """Return the other agents' addresses by node, backup nodes first."""
        newest = self._announcements.newest
        if newest is None:
            return {}
        keepers = {*newest.keepers.values(), *newest.second_keepers.values()}
        others = [(node, peer) for node, peer in newest.peers.items() if node != self._node and peer]
        return dict(sorted(others, key=lambda item: (item[0] not in keepers, item[0])))

    async def _ask_all(
        self, request: PeerFetch, satisfied: Callable[[], bool], nodes: Mapping[str, str]
    ) -> AsyncIterator[tuple[str, PeerFetched | None]]:
        """Yield each agent's reply as it arrives, or None for an agent that fails or misses the deadline."""
        deadline_s = time.monotonic() + DEADLINE_S
        tasks = {asyncio.create_task(self._ask(peer, request)): node for node, peer in nodes.items()}
        waiting, in_grace = set(tasks), False
        try:
            while waiting:
                if not in_grace and satisfied():
                    in_grace = True
                    deadline_s = min(deadline_s, time.monotonic() + GRACE_S)
                left_s = deadline_s - time.monotonic()
                done, waiting = await asyncio.wait(
                    waiting, timeout=max(left_s, 0.0), return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    yield tasks[task], task.result()
                if not done:
                    break
            for task in waiting:
                yield tasks[task], None
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _ask(self, peer: str, request: PeerFetch) -> PeerFetched | None:
        try:
            async with self._calls:
                answer = await call(
                    peer, request, token=self._token, node=self._node, timeout_s=DEADLINE_S, tls=self._tls
                )
        except CALL_FAILURES:
            return None
        return answer if isinstance(answer, PeerFetched) else None

    def _explain(self, fetch: Fetch, search: _Search) -> str:
        if not self._announcements.rank_history(fetch.rank):
            return f"no worker has run rank {fetch.rank} since the last full start"
        where = "on any node" if self._others() else "on this node"
        stored = f"stored steps are {sorted(search.steps)}" if search.steps else f"none is stored {where}"
        missing_replies = (
            f" (no reply from {', '.join(sorted(search.unresponsive))})" if search.unresponsive else ""
        )
        if fetch.lineage == NEWEST:
            return f"no state record of rank {fetch.rank} is stored {where}{missing_replies}"
        lineage = fetch.lineage or "(initial)"
        return f"no state record of rank {fetch.rank} matches lineage {lineage}: {stored}{missing_replies}"


@dataclass
class _Search:
    """The best record so far, the steps seen and the nodes that did not reply."""

    lineage: str
    best: RecordMatch | None
    steps: set[int]
    unresponsive: list[str] = field(default_factory=list)

    def successful(self) -> bool:
        return self.best is not None

    def ended(self, predecessor: int | None) -> bool:
        """Return whether the best record is the predecessor's final one, so that no better one can exist."""
        return self.best is not None and self.best.final and self.best.worker == predecessor

    def take(self, node: str, answer: PeerFetched | None) -> None:
        if answer is None:
            self.unresponsive.append(node)
            return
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
        if self.best is None or found.sort_key(self.lineage) < self.best.sort_key(self.lineage):
            self.best = found
