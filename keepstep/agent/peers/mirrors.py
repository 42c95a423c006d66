"""Connects the mirror store to the agent: announcements, periodic cleanup and lookups across nodes.

Everything here runs on the event loop. The listener and its threads start when a worker first asks for it.
"""

from __future__ import annotations

import asyncio
import json
import logging
from bisect import bisect
from collections.abc import Callable, Sequence

from keepstep.agent.config import AgentConfig
from keepstep.agent.mirrors.server import MirrorServer
from keepstep.agent.mirrors.store import MirrorStore
from keepstep.agent.peers.queries import PeerQueries, PeerSearch
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.core.actions import SweepMirrors
from keepstep.errors import WireError
from keepstep.wire.codec import encode
from keepstep.wire.messages import Fetch, Fetched, PeerFetch, PeerFetched
from keepstep.wire.mirrors import MirrorListening
from keepstep.wire.transport.address import parse_address

LOOKUP_TIMEOUT_S = 1.0
# Giving up on a mirror that should exist rolls the job back, which costs more than waiting for a busy node.
PATIENT_LOOKUP_TIMEOUT_S = 5.0
SAMPLED_REPLICA_NODES = 7

log = logging.getLogger(__name__)


class MirrorService:
    """The mirrors on one node. `published` returns a step that all ranks have reached."""

    def __init__(
        self,
        config: AgentConfig,
        announcements: AnnouncedMembership,
        published: Callable[[], int],
        queries: PeerQueries,
    ) -> None:
        self.store = MirrorStore(limit_bytes=config.mirror_memory_bytes)
        self.server = MirrorServer(
            self.store, config.node, config.token, config.peer_server_tls, announcements.why_fenced
        )
        self.progress: SweepMirrors | None = None  # stands in for `published` while no rank runs here
        self._config = config
        self._announcements = announcements
        self._published = published
        self._listening = asyncio.Event()
        self._queries = queries

    def refer(self, peer_address: str, send: Callable[[bytes], None]) -> Referral:
        """Send a worker the address of the mirror listener. Raises WireError if it cannot be opened."""
        if not self.server.address:
            try:
                self.server.open(parse_address(peer_address)[0], self._config.mirror_rails)
            except OSError as error:
                raise WireError(f"cannot listen for mirror traffic: {error}") from None
            self._listening.set()
        send(encode(MirrorListening(address=self.server.address)))
        return Referral()

    def announced(self) -> None:
        """Apply the latest announcement."""
        self.store.expire(self._announcements.fresh_since)
        self.server.abort_fenced()

    def may_be_needed(self) -> bool:
        """Return whether a mirrored rank has entries here. They go once a newer mirror holds a committed step."""
        newest = self._announcements.newest
        return newest is not None and any(rank in newest.mirrors for rank in self.store.usage())

    async def run(self) -> None:
        """Free obsolete mirrors and watch the host's memory, until cancelled."""
        await self._listening.wait()
        while True:
            await asyncio.sleep(self.store.sweep_interval_s)
            held = self.store.usage()
            if (newest := self._announcements.newest) is None or not (held or self.store.buffers.held_bytes):
                continue
            assigned = {rank for rank in held if newest.mirrors.get(rank) == self._config.node}
            published = self._published()
            if self.progress is not None and self.progress.generation == newest.generation.number:
                published = max(published, self.progress.published)
            for reason in await asyncio.to_thread(self.store.sweep, assigned, published):
                log.warning("%s", reason)

    async def close(self) -> None:
        """Stop serving and free all mirrors."""
        if self.server.address:
            await asyncio.to_thread(self.server.close)
            await asyncio.to_thread(self.store.clear)

    def answer(self, fetch: PeerFetch) -> PeerFetched:
        """Tell another agent whether the rank has a mirror here. `data` is empty if so, and None otherwise."""
        self.store.expire(fetch.fresh_since)  # this node may have missed the restart
        return PeerFetched(data=b"" if self.store.holds(fetch.rank) else None)

    async def locate(self, fetch: Fetch) -> Fetched:
        """Find the rank's mirrors and stashes. `data` is a JSON list of the nodes that have one."""
        newest = self._announcements.newest
        request = PeerFetch(what="mirror", rank=fetch.rank, fresh_since=self._announcements.fresh_since)
        assignments = () if newest is None else (newest.mirrors, newest.former_mirrors)
        search = _MirrorSearch(request, {nodes[fetch.rank] for nodes in assignments if fetch.rank in nodes})
        search.take(self._config.node, self.answer(request))
        if fetch.replicas:
            await self._find_shared_stash(search, fetch.replicas)
        else:
            await self._queries.find(search)
        detail = ""
        if search.unanswered:
            detail = (
                f"a mirror or stash of rank {fetch.rank} may have been missed{search.describe_unanswered()}"
            )
            self._queries.warn(detail)
        return Fetched(request=fetch.request, data=json.dumps(sorted(search.found)).encode(), detail=detail)

    async def _find_shared_stash(self, search: _MirrorSearch, replicas: Sequence[int]) -> None:
        """Ask a sample of the replicas' nodes, because each node on which a replica has restarted has a stash.

        The sample is spread evenly, since neighbours fail together. It begins after this node, to spread the load.
        """
        others = self._queries.others()
        nodes = sorted(self._announcements.locations.hosts_of(replicas) & others)
        start = bisect(nodes, self._config.node)
        count = min(len(nodes), SAMPLED_REPLICA_NODES)
        sample = {nodes[(start + index * len(nodes) // count) % len(nodes)] for index in range(count)}
        sample |= search.expected
        await self._queries.ask(sample, search)
        if not search.is_successful:  # the alternative is a rollback
            await self._queries.ask(others - sample, search)


class _MirrorSearch(PeerSearch):
    """The nodes that have a mirror or stash. The controller expects a mirror on the `expected` ones."""

    def __init__(self, request: PeerFetch, expected: set[str]) -> None:
        super().__init__(request)
        self.found: list[str] = []
        self.expected = expected

    @property
    def is_successful(self) -> bool:
        return bool(self.found)

    def patience_s(self, extra_s: float) -> float:
        is_patient = self.expected and (not self.found or self.expected & self.unanswered)
        return (PATIENT_LOOKUP_TIMEOUT_S if is_patient else LOOKUP_TIMEOUT_S) + extra_s

    def take(self, node: str, answer: PeerFetched) -> None:
        if answer.data is not None:
            self.found.append(node)


class Referral:
    """The handler of a connection that only asked for the mirror listener's address."""

    def received(self, data: bytes) -> None:
        raise WireError("mirror traffic belongs on the mirror listener")

    def closed(self) -> None:
        pass
