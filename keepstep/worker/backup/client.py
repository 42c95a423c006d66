"""Send this rank's state records to its backup nodes before the rank enters the commit barrier.

Each record is sent to both nodes at once as soon as it is created, over persistent connections. The barrier
waits up to `limit_s` for their acknowledgements, and then continues without them. A node that does not answer
is waited for only occasionally, and one that is slower than the other only for a small share of the time.

Connections are opened in background threads, so no step waits for a handshake. Everything else runs on the
training thread. Records are opaque to this module.
"""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from keepstep import clock
from keepstep.core.events import BackupMissed, BackupRegained
from keepstep.wire.backup_frames import RecordSent
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.backup.connection import clear_eventfd
from keepstep.worker.backup.link import BackupLink
from keepstep.worker.process.connections.peer_client import PeerRoute, SocketCallback

BACKUP_NODES = 2
# The slower node may take twice as long as the faster one, and at least this much longer, before it lags.
MIN_GRACE_S = 0.002
LOG_INTERVAL_S = 60.0  # between messages about one of two backup nodes


class Owner(Protocol):
    """The part of the session that `BackupClient` uses."""

    @property
    def worker(self) -> int: ...

    @property
    def rank(self) -> int | None: ...

    @property
    def generation_number(self) -> int: ...

    @property
    def interrupted(self) -> bool:
        """Whether the current commit barrier was interrupted."""

    def log(self, text: str) -> None: ...


class BackupClient:
    """Sends state records and waits for their acknowledgement. Without a route, every call returns
    immediately.

    Args:
        dial: Opens a connection to a route.
        report: Receives `BackupMissed` when no node has a step's record, and later `BackupRegained`.

    Attributes:
        spent_s: Time that the latest step spent in this class.
    """

    def __init__(
        self,
        owner: Owner,
        page: WorkerSegment,
        limit_s: float,
        dial: Callable[[PeerRoute, SocketCallback], socket.socket],
        report: Callable[[Any], object],
    ) -> None:
        self.spent_s = self._step_spent_s = 0.0
        self._owner = owner
        self._page = page
        self._report = report
        self._links = [
            BackupLink(limit_s, dial, page.chunks, self._stored_records) for _ in range(BACKUP_NODES)
        ]
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._used = False  # there has been a route
        self._missed = False  # no node has the newest record
        self._degraded = False  # it was logged that only one of two has it
        self._next_log_s = 0.0

    def set_routes(self, routes: Sequence[PeerRoute]) -> None:
        """Set the backup nodes, keeping the connections to those that stay. Non-blocking, from any one thread."""
        current = [link.route for link in self._links]
        added = iter([route for route in routes if route not in current])
        for link in self._links:
            if link.route not in routes and (route := next(added, None)) != link.route:
                link.set_route(route)
                self.interrupt()  # a waiting barrier must stop waiting for the previous node
        self._used = self._used or bool(routes)

    def interrupt(self) -> None:
        """Wake a waiting commit barrier after a newer generation was announced. Thread-safe."""
        os.eventfd_write(self._wake, 1)

    def send(self, kind: str, step: int, lineage: str, payload: bytes) -> None:
        """Send a record without waiting for acknowledgements, which overlap the write to shared memory."""
        if not self._used:  # fast path
            return
        started_s = clock.running_s()
        if links := [link for link in self._links if link.active]:
            record = self._record(kind, step, lineage, payload)
            for link in links:
                link.send(record)
            if not all(link.sent for link in links):
                self._wait(links, started_s, acknowledgement=False)
        self._step_spent_s += clock.running_s() - started_s

    def wait_for_backup(self) -> bool:
        """Wait until the newest record is acknowledged. Return False if the step continues without a backup."""
        if not self._used or not (links := [link for link in self._links if link.route is not None]):
            return True
        started_s = clock.running_s()
        self._wait(links, started_s, acknowledgement=True)
        holders = [route.node for link in links if link.backed_up and (route := link.route) is not None]
        if not self._owner.interrupted:  # an interrupted barrier is not a missed backup
            for link in links:
                link.barrier_passed(started_s)
            self._update_status(holders, [link.outage for link in links if link.outage])
        self.spent_s = self._step_spent_s + clock.running_s() - started_s
        self._step_spent_s = 0.0
        return bool(holders)

    def _record(self, kind: str, step: int, lineage: str, payload: bytes) -> RecordSent:
        rank, generation = self._owner.rank, self._owner.generation_number
        assert rank is not None
        return RecordSent(
            sequence=0,
            rank=rank,
            generation=generation,
            kind=kind,
            step=step,
            lineage=lineage,
            payload=payload,
        )

    def _stored_records(self) -> list[RecordSent]:
        stored = reversed(self._page.records())
        return [self._record(one.kind, one.step, one.lineage, one.payload) for one in stored]

    def _wait(self, links: list[BackupLink], started_s: float, *, acknowledgement: bool) -> None:
        """Drive the links until each has written everything, or had it acknowledged, or reached its deadline."""
        lagging_s: float | None = None
        while True:
            poll, waiting, until_s = select.poll(), [], float("inf")
            for link in links:
                if acknowledgement:
                    link.adopt_connection()
                link.advance()
            now_s = clock.running_s()
            if lagging_s is None and any(one.backed_up if acknowledgement else one.sent for one in links):
                lagging_s = now_s + max(now_s - started_s, MIN_GRACE_S)
            for link in links:
                awaited, deadline_s = link.awaited(acknowledgement), link.deadline_s(started_s, lagging_s)
                if awaited is None or now_s >= deadline_s or (acknowledgement and self._owner.interrupted):
                    link.waited(started_s, lagging_s, gave_up=awaited is not None)
                else:
                    poll.register(*awaited)
                    waiting.append(link)
                    until_s = min(until_s, deadline_s)
            if not (links := waiting):
                return
            poll.register(self._wake, select.POLLIN)
            if any(descriptor == self._wake for descriptor, _ in poll.poll((until_s - now_s) * 1000)):
                clear_eventfd(self._wake)

    def _update_status(self, holders: list[str], outages: list[str]) -> None:
        owner = self._owner
        if not holders:
            if outages and not self._missed:
                self._missed, reason = True, "; ".join(outages)
                owner.log(f"per-rank state is not backed up on another node: {reason}")
                self._report(BackupMissed(worker=owner.worker, reason=reason))
        elif self._missed or (self._degraded and not outages):
            owner.log(f"per-rank state is backed up on {' and '.join(holders)} again")
            if self._missed:
                self._report(BackupRegained(worker=owner.worker))
            self._missed = self._degraded = False
        elif outages and not self._degraded and clock.running_s() >= self._next_log_s:
            self._degraded, self._next_log_s = True, clock.running_s() + LOG_INTERVAL_S
            owner.log(f"per-rank state is backed up only on {holders[0]}: {outages[0]}")
