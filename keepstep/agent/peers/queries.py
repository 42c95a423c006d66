"""Asks other agents for a rank's state: first those that should hold it, and all others only as a last resort.

Everything here runs on the event loop. A node's ranks look their state up at the same time, and a TLS handshake costs
far more than a request. So the requests that wait for one agent share a connection, and equal ones share a reply.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping

from keepstep import clock
from keepstep.agent.config import AgentConfig
from keepstep.agent.peers.client import CALL_FAILURES, connect
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.wire.messages import PeerFetch, PeerFetched

# Any agent may be asked by all others at once, and may have to ask them all. So a deadline grows with their number.
EXTRA_S_PER_NODE = 0.02
MAX_EXTRA_S = 8.0  # both rounds of a lookup must end within the 30 s that a worker waits
CONNECTION_TIMEOUT_S = 5.0
RECHECK_S = 0.25  # how soon a lookup stops waiting for a node that was declared lost
GATHER_S = 0.25
MAX_CONNECTIONS = 256
MAX_NAMED_NODES = 8
WARNING_INTERVAL_S = 10.0

log = logging.getLogger(__name__)

_Replies = dict[PeerFetch, asyncio.Future[PeerFetched | None]]


class PeerSearch(ABC):
    """The progress of one lookup.

    Attributes:
        unanswered: The nodes that were asked and have not replied. Nothing is known about what they hold.
        empty: The nodes that replied that they hold no such state of the rank.
    """

    def __init__(self, request: PeerFetch) -> None:
        self.request = request
        self.unanswered: set[str] = set()
        self.empty: set[str] = set()

    @property
    @abstractmethod
    def is_successful(self) -> bool:
        """Whether anything was found."""

    @abstractmethod
    def take(self, node: str, answer: PeerFetched) -> None:
        """Add a node's reply."""

    @abstractmethod
    def patience_s(self, extra_s: float) -> float:
        """Return how long further replies are worth waiting for. `extra_s` is the allowance for the job's size."""

    def describe_unanswered(self) -> str:
        """Return the end of a message, which is empty if all nodes have replied."""
        names = sorted(self.unanswered)
        more = f" and {len(names) - MAX_NAMED_NODES} more" if names[MAX_NAMED_NODES:] else ""
        return f" (no reply from {', '.join(names[:MAX_NAMED_NODES])}{more})" if names else ""


class PeerQueries:
    """Sends one agent's lookups to the others."""

    def __init__(self, config: AgentConfig, announcements: AnnouncedMembership) -> None:
        self._config = config
        self._tls = config.peer_client_tls
        self._announcements = announcements
        self._tasks: set[asyncio.Task[None]] = set()
        self._unsent: dict[str, _Replies] = {}  # by address
        self._connections = asyncio.Semaphore(MAX_CONNECTIONS)
        self._warned_s = float("-inf")

    @property
    def addresses(self) -> Mapping[str, str]:
        """The address of each node that is not lost, including this one."""
        newest = self._announcements.newest
        return {} if newest is None else newest.peers

    def others(self) -> set[str]:
        """Return the other nodes that can be asked."""
        return {node for node, address in self.addresses.items() if address} - {self._config.node}

    async def find(self, search: PeerSearch) -> None:
        """Ask the nodes that should hold the state. If they do not, and others may, ask those."""
        locations = self._announcements.locations
        request = search.request
        holders = locations.holders(request.what, request.rank)
        await self.ask(holders, search)
        if not search.is_successful and locations.needs_search(request.what, request.rank, self._config.node):
            rest = self.others() - holders
            await self.ask(rest, search)
            locations.note_search(request.what, request.rank, rest - search.empty)

    async def ask(self, nodes: Iterable[str], search: PeerSearch) -> None:
        """Ask these nodes in parallel, until all have replied or the search has run out of patience."""
        if search.patience_s(self._extra_s) <= 0:
            return
        waiting = {
            node: self._request(self.addresses[node], search.request)
            for node in sorted(self.others().intersection(nodes))
        }
        search.unanswered.update(waiting)
        deadline_s = clock.running_s() + search.patience_s(self._extra_s)
        while waiting and (left_s := deadline_s - clock.running_s()) > 0:
            await asyncio.wait(
                waiting.values(), timeout=min(left_s, RECHECK_S), return_when=asyncio.FIRST_COMPLETED
            )
            addresses = self.addresses
            for node, reply in list(waiting.items()):
                if reply.done() or node not in addresses:
                    del waiting[node]
                if reply.done() and (answer := reply.result()) is not None:
                    search.unanswered.discard(node)
                    if answer.data is None and not answer.steps:
                        search.empty.add(node)
                    search.take(node, answer)
            deadline_s = min(deadline_s, clock.running_s() + search.patience_s(self._extra_s))

    async def close(self) -> None:
        """Abort all requests."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def warn(self, text: str) -> None:
        """Log a lookup whose result is uncertain. The rate is limited, because spares poll."""
        if clock.running_s() - self._warned_s > WARNING_INTERVAL_S:
            self._warned_s = clock.running_s()
            log.warning("%s", text)

    @property
    def _extra_s(self) -> float:
        return min(EXTRA_S_PER_NODE * len(self.addresses), MAX_EXTRA_S)

    def _request(self, address: str, request: PeerFetch) -> asyncio.Future[PeerFetched | None]:
        """Return the future reply, which is None after a failure. Lookups share it, and must not cancel it."""
        if address not in self._unsent:
            self._unsent[address] = {}
            task = asyncio.create_task(self._send(address))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return self._unsent[address].setdefault(request, asyncio.get_running_loop().create_future())

    async def _send(self, address: str) -> None:
        """Connect, and send the requests that have gathered by then. So no reply is older than its request."""
        config = self._config
        replies = self._unsent[address]

        def stop_gathering() -> None:
            if self._unsent.get(address) is replies:
                del self._unsent[address]

        try:
            with contextlib.suppress(*CALL_FAILURES):
                async with self._connections, asyncio.timeout(CONNECTION_TIMEOUT_S + self._extra_s):
                    # A later request must not depend on an attempt that is stuck, or about to time out.
                    asyncio.get_running_loop().call_later(GATHER_S, stop_gathering)
                    async with connect(address, token=config.token, node=config.node, tls=self._tls) as ask:
                        stop_gathering()
                        for request, reply in replies.items():
                            answer = await ask(request)
                            reply.set_result(answer if isinstance(answer, PeerFetched) else None)
        finally:
            stop_gathering()
            for reply in replies.values():
                if not reply.done():
                    reply.set_result(None)
