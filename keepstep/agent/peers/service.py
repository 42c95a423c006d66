"""The agent's services for other nodes and its requests to them.

The agent hosts a generation's store and serves mirrors and backups of state records and replay logs. It finds
them for ranks that move here, and probes other nodes. The listener is bound to the advertised address, and peers
authenticate with the job's token (`keepstep.wire.transport.handshake`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from keepstep.agent.config import AgentConfig
from keepstep.agent.peers.backup_store import BackupStore
from keepstep.agent.peers.client import probe
from keepstep.agent.peers.lookup import StateLookup
from keepstep.agent.peers.mirrors import MirrorService
from keepstep.agent.peers.probe import probe_backup_node
from keepstep.agent.peers.queries import PeerQueries
from keepstep.agent.peers.rank_state import LocalRecords
from keepstep.agent.peers.replay_logs import ReplayLogs
from keepstep.agent.peers.server import PeerHandler, PeerListener, Send
from keepstep.agent.peers.sessions import AgentHandler, BackupHandler, StoreHandler
from keepstep.agent.store import GenerationStore
from keepstep.agent.workers import limits
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.core.actions import Announce, Probe
from keepstep.core.events import ProbeAnswered, ReachabilityChanged
from keepstep.errors import WireError
from keepstep.wire.backup_frames import RecordSent
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.messages import Fetch, Fetched, PeerFetch, PeerFetched, PeerHello, PeerReplayLog
from keepstep.wire.transport.address import parse_address

MAX_PROBES = 32
MAX_PROBE_S = 30.0
MAX_FETCHES = 256
MAX_GENERATIONS_AHEAD = 1000  # how many generations a remote worker may be ahead of this agent

log = logging.getLogger(__name__)


class PeerService:
    """Handles all of one agent's communication with other nodes."""

    def __init__(
        self,
        config: AgentConfig,
        announcements: AnnouncedMembership,
        store: GenerationStore,
        segment_of: Callable[[int], WorkerSegment | None],
        published: Callable[[], int],
    ) -> None:
        self._node = config.node
        self._announcements = announcements
        self._store = store
        self._published = published
        self.world_size = 1 << 31  # until the controller's welcome
        self.on_failover_message: Callable[[Any], Any] = _reject
        self.backups = BackupStore(generation_of=announcements.generation_of)
        self.records = LocalRecords(announcements, segment_of, self.backups)
        self._queries = PeerQueries(config, announcements)
        self.mirrors = MirrorService(config, announcements, published, self._queries)
        self.replay_logs = ReplayLogs(config.node, config.token, announcements, config.peer_client_tls)
        self._lookup = StateLookup(announcements, self.records, self.replay_logs, self._queries)
        self._listener = PeerListener(
            config.advertise,
            config.token,
            config.node,
            self,
            port=config.peer_port,
            tls=config.peer_server_tls,
        )
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def address(self) -> str:
        """The address for other nodes."""
        return self._listener.address

    def prefer_address(self, address: str) -> None:
        """Try to reuse the previous agent's port, which other nodes still use."""
        with contextlib.suppress(ValueError):
            self._listener.preferred_port = parse_address(address)[1]

    async def open(self, on_reachability: Callable[[ReachabilityChanged], None] | None = None) -> None:
        """Start listening. `on_reachability` receives probe results. Raises UsageError."""
        limits.raise_open_files()
        await self._listener.open()
        self._spawn(self.replay_logs.run())
        self._spawn(self.mirrors.run())
        if on_reachability is not None:
            self._spawn(probe_backup_node(self._node, self._announcements, on_reachability))

    async def close(self) -> None:
        """Close the listener and all connections, and cancel pending work."""
        self._listener.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._queries.close()
        await self.mirrors.close()

    def announce(self, announce: Announce) -> None:
        """Apply a new generation and disconnect the workers that it fences."""
        # Every member connects to the agent that hosts the store, and an elastic job changes its size.
        members = len(announce.generation.members)
        self._store.world_size = self._listener.world_size = members
        self.backups.announce(self._announcements.fresh_since, self._published())
        self._listener.abort(lambda hello: self._announcements.why_fenced(hello.worker) is not None)
        self.replay_logs.announced()
        self.mirrors.announced()

    def fetch(self, worker: int, fetch: Fetch, answer: Callable[[Fetched], None]) -> None:
        """Start a lookup in the background and pass its result to `answer`."""
        if len(self._tasks) > MAX_FETCHES:
            answer(
                Fetched(
                    request=fetch.request, data=None, detail="this agent has too many concurrent requests"
                )
            )
            return

        async def work() -> None:
            if fetch.what == "mirror":
                answer(await self.mirrors.locate(fetch))
            else:
                answer(await self._lookup.fetch(worker, fetch, self.address))

        self._spawn(work())

    def probe(self, action: Probe, answer: Callable[[ProbeAnswered], None]) -> None:
        """Probe another agent in the background and pass the result to `answer`."""
        if len(self._tasks) > MAX_FETCHES + MAX_PROBES:
            return

        async def work() -> None:
            outcome = await probe(action.peer, min(action.timeout_s, MAX_PROBE_S))
            answer(ProbeAnswered(node=action.node, by=self._node, outcome=outcome))

        self._spawn(work())

    # ---- listener callbacks ----

    def rejection_reason(self, hello: PeerHello) -> str | None:
        """Return the reason to reject this peer, or None to accept it."""
        if hello.role == "agent":
            return None
        return self._announcements.why_fenced(hello.worker)

    def handler_for(self, hello: PeerHello, send: Send) -> PeerHandler:
        """Create the session for an authenticated connection."""
        match hello.role:
            case "store":
                return StoreHandler(self._store, send)
            case "keep":
                return BackupHandler(
                    hello.worker, self.backups, send, self._why_record_is_invalid, self.records.chunk
                )
            case "mirror":
                self.mirrors.server.world_size = self.world_size
                return self.mirrors.refer(self.address, send)
            case _:  # "agent": the listener rejects all other roles
                return AgentHandler(self._answer, self._take, self.on_failover_message, self._node, send)

    def _why_record_is_invalid(self, worker: int, record: RecordSent) -> str | None:
        """Return why a remote worker's record is invalid, or None. The worker may know newer generations."""
        if record.rank >= self.world_size:
            return f"there is no rank {record.rank}"
        membership = self._announcements
        own, newest = membership.rank_of(worker), membership.generation
        if own is not None and own != record.rank:
            return f"it runs rank {own} but sent rank {record.rank}"
        if membership.certain and newest is not None and record.generation > newest + MAX_GENERATIONS_AHEAD:
            return f"generation {record.generation} was never announced, the newest is {newest}"
        return None

    def _answer(self, fetch: PeerFetch) -> PeerFetched:
        if fetch.what == "mirror":
            return self.mirrors.answer(fetch)
        return self.replay_logs.answer(fetch) if fetch.what == "journal" else self.records.answer(fetch)

    def _take(self, replay_log: PeerReplayLog) -> None:
        if not 0 <= replay_log.rank < self.world_size:
            raise WireError(f"received a replay log, but there is no rank {replay_log.rank}")
        self.replay_logs.take(replay_log)

    # ---- tasks ----

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            log.error("a request between nodes failed", exc_info=task.exception())


def _reject(message: Any) -> Any:
    raise WireError(f"{type(message).__name__} is not a valid request for this agent")
