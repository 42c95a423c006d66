"""Connects the mirror store to the agent: announcements, periodic cleanup and lookups across nodes.

Everything here runs on the event loop. The listener and its threads start when a worker first asks for it.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Callable

from keepstep.agent.config import AgentConfig
from keepstep.agent.mirrors.server import MirrorServer
from keepstep.agent.mirrors.store import MirrorStore
from keepstep.agent.peers.client import CALL_FAILURES, call
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.errors import WireError
from keepstep.wire.address import parse_address
from keepstep.wire.codec import encode
from keepstep.wire.messages import Fetch, Fetched, PeerFetch, PeerFetched
from keepstep.wire.mirrors import MirrorListening

SWEEP_INTERVAL_S = 0.25
LOOKUP_TIMEOUT_S = 1.0
# Giving up on a mirror that should exist rolls the job back, which costs more than waiting for a busy node.
PATIENT_LOOKUP_TIMEOUT_S = 5.0
MAX_CALLS = 256

log = logging.getLogger(__name__)


class MirrorService:
    """The mirrors on one node. `published` returns a step that all ranks have reached."""

    def __init__(
        self, config: AgentConfig, announcements: AnnouncedMembership, published: Callable[[], int]
    ) -> None:
        self.store = MirrorStore(limit_bytes=config.mirror_memory_bytes)
        self.server = MirrorServer(
            self.store, config.node, config.token, config.peer_server_tls, announcements.why_fenced
        )
        self._config = config
        self._announcements = announcements
        self._published = published
        self._listening = asyncio.Event()
        self._calls = asyncio.Semaphore(MAX_CALLS)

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

    async def run(self) -> None:
        """Free obsolete mirrors and watch the host's memory, until cancelled."""
        await self._listening.wait()
        while True:
            await asyncio.sleep(SWEEP_INTERVAL_S)
            if (newest := self._announcements.newest) is None or not (held := self.store.usage()):
                continue
            assigned = {rank for rank in held if newest.mirrors.get(rank) == self._config.node}
            for reason in await asyncio.to_thread(self.store.sweep, assigned, self._published()):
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
        """Ask all agents for the rank's mirror. `data` is a JSON list of the nodes that have one."""
        node, newest = self._config.node, self._announcements.newest
        request = PeerFetch(what="mirror", rank=fetch.rank, fresh_since=self._announcements.fresh_since)
        found = [node] if self.answer(request).data is not None else []
        assigned = None if newest is None else newest.mirrors.get(fetch.rank)
        peers = {} if newest is None else newest.peers
        waiting = {
            asyncio.create_task(self._holds(peers[other], request)): other
            for other in sorted(peers, key=lambda other: other != assigned)
            if other != node and peers[other]
        }
        started_s = time.monotonic()
        try:
            while waiting:
                patient = assigned is not None and (not found or assigned in waiting.values())
                until_s = started_s + (PATIENT_LOOKUP_TIMEOUT_S if patient else LOOKUP_TIMEOUT_S)
                done, _ = await asyncio.wait(
                    waiting, timeout=max(0.0, until_s - time.monotonic()), return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    break
                found += [waiting[task] for task in done if task.result()]
                waiting = {task: other for task, other in waiting.items() if task not in done}
        finally:
            for task in waiting:
                task.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)
        return Fetched(request=fetch.request, data=json.dumps(sorted(found)).encode())

    async def _holds(self, address: str, request: PeerFetch) -> bool:
        config = self._config
        try:
            async with self._calls:
                answer = await call(
                    address,
                    request,
                    token=config.token,
                    node=config.node,
                    timeout_s=PATIENT_LOOKUP_TIMEOUT_S,
                    tls=config.peer_client_tls,
                )
        except CALL_FAILURES:
            return False
        return isinstance(answer, PeerFetched) and answer.data is not None


class Referral:
    """The handler of a connection that only asked for the mirror listener's address."""

    def received(self, data: bytes) -> None:
        raise WireError("mirror traffic belongs on the mirror listener")

    def closed(self) -> None:
        pass
