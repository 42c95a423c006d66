"""Send this rank's state records to its backup node before the rank enters the commit barrier.

Each record is sent as soon as it is created, over a persistent connection. The barrier waits up to `limit_s`
for the newest record to be acknowledged. After a timeout the step continues and the outage is reported once.
During an outage the barrier waits only occasionally, so that a slow backup node does not delay every step.

Connections are opened in a background thread, so no step waits for a handshake. Everything else runs on the
training thread. Records are opaque to this module.
"""

from __future__ import annotations

import os
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable
from typing import Any, Protocol

from keepstep.core.events import BackupMissed, BackupRegained
from keepstep.errors import KeepstepError, WireError
from keepstep.trainer.runtime.peer_client import Route, SocketCallback
from keepstep.wire import chunks, framing
from keepstep.wire.backup_frames import ACK_BYTES, RecordSent, pack_record, unpack_ack
from keepstep.wire.shared_memory import WorkerSegment

MIN_BACKOFF_S, MAX_BACKOFF_S = 0.2, 5.0
SEND_BUFFER_BYTES = 4 << 20


def clear_eventfd(wake: int) -> bool:
    """Reset an eventfd. Return False if it was not signaled."""
    try:
        os.eventfd_read(wake)
    except BlockingIOError:
        return False
    return True


class Connector:
    """Connects to the backup node in a background thread, which starts when the first route is set."""

    def __init__(self, dial: Callable[[Route, SocketCallback], socket.socket]) -> None:
        self.route: Route | None = None
        self.failure = ""
        self._dial = dial
        self._changed = threading.Condition()
        self._connected: tuple[Route, socket.socket] | None = None
        self._wanted = False
        self._route_changed = False
        self._ready = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._dialling: socket.socket | None = None
        self._thread: threading.Thread | None = None

    def set_route(self, route: Route | None) -> None:
        with self._changed:
            if route == self.route:
                return
            self.route, self.failure, self._route_changed = route, "", True
            self._request_connection()

    def reconnect(self, route: Route) -> None:
        """Reconnect after the connection to `route` was lost."""
        with self._changed:
            if route == self.route:
                self._request_connection()

    def take(self) -> tuple[Route, socket.socket] | None:
        """Return the new connection, if there is one. Each connection is returned only once."""
        if self._connected is None:
            return None
        with self._changed:
            connected, self._connected = self._connected, None
            clear_eventfd(self._ready)
            if connected is not None and connected[0] != self.route:
                connected[1].close()
                return None
            return connected

    def wait(self, until_s: float, wake: int) -> bool:
        """Wait for a connection. Return False at the deadline or when the eventfd `wake` is signaled."""
        left_s = until_s - time.monotonic()
        if left_s <= 0 or self._connected is not None:
            return self._connected is not None
        poll = select.poll()
        poll.register(self._ready, select.POLLIN)
        poll.register(wake, select.POLLIN)
        found = [descriptor for descriptor, _ in poll.poll(left_s * 1000 + 1)]
        if wake in found:
            clear_eventfd(wake)
        return self._ready in found

    def _request_connection(self) -> None:
        if self._connected is not None:
            self._connected[1].close()
            self._connected = None
            clear_eventfd(self._ready)
        if self._dialling is not None:
            try:
                self._dialling.shutdown(socket.SHUT_RDWR)  # abort the obsolete attempt
            except OSError:
                pass
        self._wanted = self.route is not None
        if self._wanted and self._thread is None:
            self._thread = threading.Thread(target=self._run, name="keepstep-backup", daemon=True)
            self._thread.start()
        self._changed.notify_all()

    def _run(self) -> None:
        backoff_s = MIN_BACKOFF_S
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._wanted)
                route = self.route
                assert route is not None
            try:
                sock = self._dial(route, self._track_attempt)
            except (OSError, ValueError, KeepstepError) as error:
                with self._changed:
                    self._dialling = None
                    if route == self.route:
                        self.failure = f"{route.node}: {error or type(error).__name__}"
                        self._route_changed = False
                        self._changed.wait_for(lambda: self._route_changed, timeout=backoff_s)
                        backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
                continue
            backoff_s = MIN_BACKOFF_S
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
            with self._changed:
                self._dialling = None
                if route != self.route:
                    sock.close()
                    continue
                self._wanted, self.failure = False, ""
                self._connected = (route, sock)
                os.eventfd_write(self._ready, 1)

    def _track_attempt(self, sock: socket.socket) -> None:
        with self._changed:
            self._dialling = sock


MIN_SEND_TIMEOUT_S = 0.05
# Reconnect if the backup node does not respond for this long.
ACK_TIMEOUT_S = 5.0
# During an outage, commit barriers skip waiting for a period that doubles within these bounds.
MIN_PAUSE_S, MAX_PAUSE_S = 0.5, 8.0
# Deadlines for one chunk of a large record, and for all of them.
CHUNK_TIMEOUT_S, UPLOAD_TIMEOUT_S = 2.0, 60.0
# After a failed or rejected upload, the next one waits this many times its duration.
UPLOAD_BACKOFF_FACTOR = 10

_ACK_FRAME_BYTES = 4 + ACK_BYTES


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
        report: Receives `BackupMissed` and `BackupRegained` events.

    Attributes:
        spent_s: Time that the latest step spent in this class.
    """

    def __init__(
        self,
        owner: Owner,
        page: WorkerSegment,
        limit_s: float,
        dial: Callable[[Route, SocketCallback], socket.socket],
        report: Callable[[Any], object],
    ) -> None:
        self.spent_s = self._step_spent_s = 0.0
        self._owner = owner
        self._page = page
        self._limit_s = limit_s
        self._report = report
        self._connector = Connector(dial)
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._connection: _Connection | None = None
        self._failure = ""
        self._outage_reason = ""  # the reason for the current outage, if any
        self._misses = 0
        self._next_wait_s = 0.0
        self._next_upload_s = 0.0  # applies while uploads fail

    @property
    def route(self) -> Route | None:
        """The route to the current backup node."""
        return self._connector.route

    def set_route(self, route: Route | None) -> None:
        """Switch to another backup node, or to none. Thread-safe and non-blocking."""
        if route != self.route:
            self._next_upload_s = 0.0
        self._connector.set_route(route)

    def interrupt(self) -> None:
        """Wake a waiting commit barrier after a newer generation was announced. Thread-safe."""
        os.eventfd_write(self._wake, 1)

    def send(self, kind: str, step: int, lineage: str, payload: bytes) -> None:
        """Send a record without waiting, so that the transfer overlaps the write to shared memory."""
        if self._connector.route is None and self._connection is None:  # fast path
            return
        started_s = time.monotonic()
        connection = self._current_connection()
        if connection is not None:
            self._guarded(connection, lambda: self._send(connection, kind, step, lineage, payload))
        self._step_spent_s += time.monotonic() - started_s

    def wait_for_backup(self) -> bool:
        """Wait until the newest record is acknowledged. Return False if the step continues without a backup."""
        route = self._connector.route
        if route is None:
            return True
        started_s = time.monotonic()
        until_s = started_s + (self._limit_s if started_s >= self._next_wait_s else 0.0)
        connection = self._connection
        if connection is None and self._connector.wait(until_s, self._wake):
            connection = self._current_connection()
        backed_up = (
            connection is not None
            and self._guarded(connection, lambda: self._await_ack(connection, until_s)) is True
        )
        self._update_status(backed_up, route, started_s)
        self.spent_s = self._step_spent_s + time.monotonic() - started_s
        self._step_spent_s = 0.0
        return backed_up

    # ---- sending --------------------------------------------------------------------------------

    def _current_connection(self) -> _Connection | None:
        """Return the current connection, if any.

        A new connection first receives the records in shared memory, because the previous backup may be lost.
        """
        if self._connection is not None and self._connection.route != self.route:
            self._connection.close()
            self._connection = None
        connected = self._connector.take()
        if connected is not None:
            connection = self._connection = _Connection(*connected, self._wake)
            self._failure = ""
            self._guarded(connection, lambda: self._send_stored_records(connection))
        return self._connection

    def _send_stored_records(self, connection: _Connection) -> None:
        for record in reversed(self._page.records()):
            self._send_now(connection, record.kind, record.step, record.lineage, record.payload)

    def _send(self, connection: _Connection, kind: str, step: int, lineage: str, payload: bytes) -> None:
        if connection.unacknowledged and self._outage_reason:
            connection.read_acks()
            if connection.unacknowledged:
                connection.skipped = True  # do not queue more data for a slow backup node
                return
        if connection.skipped:
            connection.skipped = False
            self._send_stored_records(
                connection
            )  # resend the skipped records that are still in shared memory
        self._send_now(connection, kind, step, lineage, payload)

    def _send_now(self, connection: _Connection, kind: str, step: int, lineage: str, payload: bytes) -> None:
        rank = self._owner.rank
        assert rank is not None
        digests = chunks.digests_of(payload)
        if digests and not self._upload(connection, digests):
            connection.withheld = True
            return
        connection.withheld, connection.digests = False, digests
        record = RecordSent(
            sequence=connection.sequence + 1,
            rank=rank,
            generation=self._owner.generation_number,
            kind=kind,
            step=step,
            lineage=lineage,
            payload=payload,
        )
        connection.send(record, max(self._limit_s, MIN_SEND_TIMEOUT_S))

    def _upload(self, connection: _Connection, digests: list[bytes]) -> bool:
        """Send the chunks that the previous record did not list. Return whether the record can follow."""
        connection.read_acks()
        started_s = time.monotonic()
        if self._outage_reason and not connection.digests and started_s < self._next_upload_s:
            return False
        try:
            for digest in set(digests).difference(connection.digests):
                if time.monotonic() - started_s > UPLOAD_TIMEOUT_S:
                    raise TimeoutError(f"per-rank state was not uploaded within {UPLOAD_TIMEOUT_S:g} s")
                data = chunks.read_chunk(self._page.path, digest)
                if data is None:
                    return False
                connection.send_chunk(data)
        finally:
            retry_s = started_s + UPLOAD_BACKOFF_FACTOR * (time.monotonic() - started_s)
            self._next_upload_s = max(self._next_upload_s, retry_s)
        return True

    def _guarded(self, connection: _Connection, work: Callable[[], bool | None]) -> bool | None:
        """Run `work`. If the connection fails, close it, reconnect in the background and return None."""
        try:
            return work()
        except (OSError, WireError) as error:
            self._failure = f"{connection.route.node}: {error or type(error).__name__}"
            connection.close()
            if self._connection is connection:
                self._connection = None
            self._connector.reconnect(connection.route)
            return None

    # ---- waiting --------------------------------------------------------------------------------

    def _await_ack(self, connection: _Connection, until_s: float) -> bool:
        connection.read_acks()
        until_s = max(until_s, connection.drain_deadline_s)
        while connection.unacknowledged and not self._owner.interrupted and connection.wait(until_s):
            pass
        if connection.unacknowledged and time.monotonic() - connection.last_activity_s > ACK_TIMEOUT_S:
            raise WireError(f"no acknowledgement for {ACK_TIMEOUT_S:.0f} s")
        return (
            not connection.unacknowledged
            and not connection.skipped
            and not connection.withheld
            and connection.accepted
        )

    def _update_status(self, backed_up: bool, route: Route, started_s: float) -> None:
        if backed_up:
            self._misses, self._next_wait_s, self._next_upload_s = 0, 0.0, 0.0
            if self._outage_reason:
                self._outage_reason = ""
                self._owner.log(f"per-rank state is backed up on {route.node} again")
                self._report(BackupRegained(worker=self._owner.worker))
            return
        if self._owner.interrupted:
            return  # an interrupted barrier is not a missed backup
        if started_s >= self._next_wait_s:
            pause_s = min(MIN_PAUSE_S * 2**self._misses, MAX_PAUSE_S)
            self._misses, self._next_wait_s = min(self._misses + 1, 10), time.monotonic() + pause_s
        if not self._outage_reason:
            self._outage_reason = self._reason(route)
            self._owner.log(f"per-rank state is not backed up on another node: {self._outage_reason}")
            self._report(BackupMissed(worker=self._owner.worker, reason=self._outage_reason))

    def _reason(self, route: Route) -> str:
        if self._connection is None:
            failure = self._failure or self._connector.failure
            return failure or f"could not connect to {route.node} within {self._limit_s:g} s"
        if not self._connection.unacknowledged and not self._connection.accepted:
            return f"{route.node} has no room for the backup"
        return f"{route.node} did not acknowledge the backup within {self._limit_s:g} s"


class _Connection:
    """One connection to a backup node. Used only by the training thread."""

    def __init__(self, route: Route, sock: socket.socket, wake: int) -> None:
        self.route = route
        self.sequence = 0
        self.last_activity_s = time.monotonic()
        self.skipped = False
        self.accepted = True
        self.withheld = False  # the newest record was not sent, because its chunks were not
        self.digests: list[bytes] = []  # chunks that the backup node has
        self.drain_deadline_s = 0.0  # deadline for the chunks that are still in socket buffers
        self._socket = sock
        self._last = b""
        self._acked = 0
        self._received = bytearray()
        self._wake = wake
        self._poll = select.poll()
        self._poll.register(sock, select.POLLIN)
        self._poll.register(wake, select.POLLIN)

    @property
    def unacknowledged(self) -> bool:
        """Whether any sent record is still unacknowledged."""
        return self._acked < self.sequence

    def send(self, record: RecordSent, timeout_s: float) -> None:
        """Send a record. Raises OSError, after which the connection is unusable because the send may be
        partial.
        """
        if not self.unacknowledged:
            self.last_activity_s = time.monotonic()  # no response was due until now
        data = pack_record(record, self._last)
        self.sequence, self._last = record.sequence, record.payload
        self._socket.settimeout(timeout_s)
        framing.send_frame(self._socket, data)

    def send_chunk(self, data: bytes) -> None:
        """Send a chunk of the next record. Raises OSError, like `send`."""
        self._socket.settimeout(CHUNK_TIMEOUT_S)
        framing.send_frame(self._socket, chunks.PUT + data)
        self.last_activity_s = time.monotonic()
        self.drain_deadline_s = self.last_activity_s + CHUNK_TIMEOUT_S

    def wait(self, until_s: float) -> bool:
        """Wait for an acknowledgement and read it, or for a wake-up. Return False at the deadline."""
        left_ms = (until_s - time.monotonic()) * 1000
        if left_ms <= 0:
            return False
        events = [descriptor for descriptor, _ in self._poll.poll(left_ms + 1)]
        if self._wake in events:
            clear_eventfd(self._wake)
        if events:
            self.read_acks()
        return bool(events)

    def read_acks(self) -> None:
        """Read the available acknowledgements without blocking. Raises OSError if the connection is lost."""
        self._socket.settimeout(0)
        while True:
            try:
                data = self._socket.recv(4096)
            except (BlockingIOError, InterruptedError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
                break
            if not data:
                raise ConnectionResetError("connection closed by the backup node")
            self._received += data
        while len(self._received) >= _ACK_FRAME_BYTES:
            self._acked, self.accepted = unpack_ack(bytes(self._received[4:_ACK_FRAME_BYTES]))
            if not self.accepted:
                self.digests = []
            del self._received[:_ACK_FRAME_BYTES]
            self.last_activity_s = time.monotonic()

    def close(self) -> None:
        self._socket.close()
