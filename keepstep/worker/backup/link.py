"""A rank's link to one backup node: what to send after an outage, and how long to wait for the node."""

from __future__ import annotations

import select
import socket
from collections.abc import Callable

from keepstep import clock
from keepstep.errors import WireError
from keepstep.wire import chunks
from keepstep.wire.backup_frames import RecordSent
from keepstep.wire.chunks import ChunkArea
from keepstep.worker.backup.connection import BackupConnection, Connector
from keepstep.worker.process.connections.peer_client import PeerRoute, SocketCallback

# Reconnect if the backup node does not respond for this long.
ACK_TIMEOUT_S = 5.0
# During an outage, commit barriers skip waiting for a period that doubles within these bounds.
MIN_PAUSE_S, MAX_PAUSE_S = 0.5, 8.0
# Deadlines for one chunk of a large record, and for all of them.
CHUNK_TIMEOUT_S, UPLOAD_TIMEOUT_S = 2.0, 60.0
# After a failed or rejected upload, the next one waits this many times its duration.
UPLOAD_BACKOFF_FACTOR = 10
MAX_QUEUED_RECORDS = 16
# The time spent waiting for this node alone, after the other has finished, is limited to a share of the elapsed
# time. Unused time accumulates up to a multiple of the acknowledgement limit.
LAG_SHARE, LAG_BURST = 0.02, 5


class BackupLink:
    """Never blocks. Apart from `set_route`, only the training thread uses it.

    Args:
        limit_s: How long a commit barrier waits for an acknowledgement.
        stored_records: Returns the records in the rank's segment, oldest first.

    Attributes:
        outage: Why the last commit barrier was passed without this node's acknowledgement, or "".
    """

    def __init__(
        self,
        limit_s: float,
        dial: Callable[[PeerRoute, SocketCallback], socket.socket],
        area: ChunkArea,
        stored_records: Callable[[], list[RecordSent]],
    ) -> None:
        self.outage = ""
        self._limit_s = limit_s
        self._connector = Connector(dial)
        self._area = area
        self._stored_records = stored_records
        self._connection: BackupConnection | None = None
        self._seen_route: PeerRoute | None = None
        self._failure = ""
        self._skipped = False  # records were left out, because the node was behind
        self._uploading = False  # waits last as long as chunks make progress
        self._misses = 0
        self._next_wait_s = 0.0
        self._next_upload_s = 0.0  # applies during an outage
        self._lag_free_s = float("-inf")  # when the time spent on this node's lag is paid off

    @property
    def route(self) -> PeerRoute | None:
        """The route to the backup node, or None if the link is unused."""
        return self._connector.route

    @property
    def active(self) -> bool:
        """Whether the link has a route, or has yet to let go of its last one."""
        return self._connector.route is not None or self._seen_route is not None

    @property
    def sent(self) -> bool:
        """Whether the newest record was handed to the kernel."""
        return self._connection is not None and self._connection.flushed and not self._skipped

    @property
    def backed_up(self) -> bool:
        """Whether the node has stored the newest record."""
        connection = self._connection
        return (
            connection is not None
            and not connection.unacknowledged
            and not self._skipped
            and not connection.withheld
            and connection.accepted
        )

    def set_route(self, route: PeerRoute | None) -> None:
        """Switch to another backup node, or to none. Thread-safe."""
        self._connector.set_route(route)

    # ---- sending ----

    def send(self, record: RecordSent) -> None:
        """Queue a record and start writing it."""
        self.adopt_connection()
        if self.outage:
            self.advance()
        connection = self._connection
        if connection is None:
            return
        if connection.unacknowledged and (self.outage or len(connection.queued) >= MAX_QUEUED_RECORDS):
            self._skipped = True  # do not queue more data for a slow backup node
            return
        if self._skipped:
            self._queue_stored_records(connection)
        self._queue(connection, record)
        self.advance(read=False)

    def advance(self, *, read: bool = True) -> None:
        """Do what can be done without blocking. A lost connection is reopened in the background."""
        if (connection := self._connection) is None:
            return
        try:
            if read:
                connection.read_acks()
            connection.write()
            limit_s = max(ACK_TIMEOUT_S, self._limit_s)
            if (
                read
                and connection.unacknowledged
                and clock.running_s() - connection.last_activity_s > limit_s
            ):
                raise WireError(f"no acknowledgement for {limit_s:.0f} s")
        except (OSError, WireError) as error:
            self._failure = f"{connection.route.node}: {error or type(error).__name__}"
            connection.close()
            self._connection = None
            self._connector.reconnect(connection.route)

    def adopt_connection(self) -> None:
        """Follow a change of route, and queue the stored records on a new connection, as the node may lack them.

        Every record that was passed to `send` must be in the segment by now.
        """
        if (route := self.route) is not self._seen_route:
            self._seen_route, self._failure, self.outage = route, "", ""
            self._misses, self._next_wait_s, self._next_upload_s = 0, 0.0, 0.0
            self._lag_free_s = float("-inf")
        if self._connection is not None and self._connection.route != route:
            self._connection.close()
            self._connection = None
        if (connected := self._connector.take()) is not None:
            if self._connection is not None:
                self._connection.close()
            self._connection, self._failure = BackupConnection(*connected, self._area), ""
            self._queue_stored_records(self._connection)

    def _queue_stored_records(self, connection: BackupConnection) -> None:
        self._skipped = False
        for record in self._stored_records():
            self._queue(connection, record)

    def _queue(self, connection: BackupConnection, record: RecordSent) -> None:
        if chunks.digests_of(record.payload):
            if self.outage and not connection.digests and clock.running_s() < self._next_upload_s:
                self._skipped = True
                return
            self._uploading = True
        connection.queue(record)

    # ---- waiting ----

    def awaited(self, acknowledgement: bool) -> tuple[int, int] | None:
        """Return the descriptor and events to poll until all is written or acknowledged, or None if it is."""
        connection = self._connection
        if connection is None:
            connecting = acknowledgement and self.route is not None
            return (self._connector.ready, select.POLLIN) if connecting else None
        if not connection.flushed:
            return connection.fileno(), select.POLLIN | select.POLLOUT
        return (connection.fileno(), select.POLLIN) if acknowledgement and connection.unacknowledged else None

    def deadline_s(self, started_s: float, lagging_s: float | None) -> float:
        """Return when to give up a wait. `lagging_s` is when this node starts to count as the slower one."""
        until_s = started_s + (self._limit_s if started_s >= self._next_wait_s else 0.0)
        uploading = False
        if self._uploading and self._connection is not None:
            upload_s = min(self._connection.last_chunk_s + CHUNK_TIMEOUT_S, started_s + UPLOAD_TIMEOUT_S)
            uploading, until_s = upload_s > until_s, max(until_s, upload_s)
        if lagging_s is None:
            return until_s
        burst_s = LAG_BURST * self._limit_s
        allowed_s = burst_s - LAG_SHARE * max(0.0, self._lag_free_s - started_s)
        if uploading and allowed_s >= burst_s / 2:
            return until_s  # a node that is far behind could otherwise never catch up
        return min(until_s, lagging_s + max(0.0, allowed_s))

    def waited(self, started_s: float, lagging_s: float | None, *, gave_up: bool) -> None:
        """Account for a wait that ends now."""
        now_s = clock.running_s()
        if lagging_s is not None and now_s > lagging_s:
            self._lag_free_s = max(self._lag_free_s, started_s) + (now_s - lagging_s) / LAG_SHARE
        if self._uploading:
            retry_s = started_s + UPLOAD_BACKOFF_FACTOR * (now_s - started_s)
            self._next_upload_s, self._uploading = max(self._next_upload_s, retry_s), not gave_up

    def barrier_passed(self, started_s: float) -> None:
        """Update `outage` after the commit barrier's wait, which began at `started_s`."""
        if self.backed_up:
            self.outage, self._misses, self._next_wait_s, self._next_upload_s = "", 0, 0.0, 0.0
            return
        if started_s >= self._next_wait_s:
            pause_s = min(MIN_PAUSE_S * 2**self._misses, MAX_PAUSE_S)
            self._misses, self._next_wait_s = min(self._misses + 1, 10), clock.running_s() + pause_s
        if not self.outage and (route := self.route) is not None:
            self.outage = self._reason(route)

    def _reason(self, route: PeerRoute) -> str:
        if self._connection is None:
            failure = self._failure or self._connector.failure
            return failure or f"could not connect to {route.node} within {self._limit_s:g} s"
        if not self._connection.unacknowledged and not self._connection.accepted:
            return f"{route.node} has no room for the backup"
        return f"{route.node} did not acknowledge the backup within {self._limit_s:g} s"
