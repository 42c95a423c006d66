"""Connections to a backup node: opened in a background thread, and then used without ever blocking."""

from __future__ import annotations

import os
import socket
import ssl
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from keepstep import clock
from keepstep.errors import KeepstepError
from keepstep.wire import chunks
from keepstep.wire.backup_frames import ACK_BYTES, RecordSent, pack_record, unpack_ack
from keepstep.wire.transport import framing
from keepstep.worker.process.connections.peer_client import PeerRoute, SocketCallback

MIN_BACKOFF_S, MAX_BACKOFF_S = 0.2, 5.0
SEND_BUFFER_BYTES = 4 << 20
_WRITES_PER_TURN = 4  # then the other backup node gets its turn
_ACK_FRAME_BYTES = 4 + ACK_BYTES
_WOULD_BLOCK = (BlockingIOError, InterruptedError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


def clear_eventfd(wake: int) -> bool:
    """Reset an eventfd. Return False if it was not signaled."""
    try:
        os.eventfd_read(wake)
    except BlockingIOError:
        return False
    return True


class Connector:
    """Connects to the backup node in a background thread, which starts when the first route is set."""

    def __init__(self, dial: Callable[[PeerRoute, SocketCallback], socket.socket]) -> None:
        self.route: PeerRoute | None = None
        self.failure = ""
        self._dial = dial
        self._changed = threading.Condition()
        self._connected: tuple[PeerRoute, socket.socket] | None = None
        self._wanted = False
        self._route_changed = False
        self.ready = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)  # readable while `take` has a result
        self._dialling: socket.socket | None = None
        self._thread: threading.Thread | None = None

    def set_route(self, route: PeerRoute | None) -> None:
        with self._changed:
            if route == self.route:
                return
            self.route, self.failure, self._route_changed = route, "", True
            self._request_connection()

    def reconnect(self, route: PeerRoute) -> None:
        """Reconnect after the connection to `route` was lost."""
        with self._changed:
            if route == self.route:
                self._request_connection()

    def take(self) -> tuple[PeerRoute, socket.socket] | None:
        """Return the new connection, if there is one. Each connection is returned only once."""
        if self._connected is None:
            return None
        with self._changed:
            connected, self._connected = self._connected, None
            clear_eventfd(self.ready)
            if connected is not None and connected[0] != self.route:
                connected[1].close()
                return None
            return connected

    def _request_connection(self) -> None:
        if self._connected is not None:
            self._connected[1].close()
            self._connected = None
            clear_eventfd(self.ready)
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
                os.eventfd_write(self.ready, 1)

    def _track_attempt(self, sock: socket.socket) -> None:
        with self._changed:
            self._dialling = sock


class BackupConnection:
    """Queues records for one backup node and reads its acknowledgements. Used only by the training thread.

    A large record is preceded by the chunks that the node lacks. They are read from `area` when their turn comes.

    Attributes:
        accepted: Whether the node stored the last record that it acknowledged.
        withheld: The newest record was not sent, because its chunks were not.
        digests: The chunks that the node has.
        last_activity_s: When the node last made progress, or a response became due.
        last_chunk_s: When part of a chunk was last written.
    """

    def __init__(self, route: PeerRoute, sock: socket.socket, area: chunks.ChunkArea) -> None:
        self.route = route
        self.accepted = True
        self.withheld = False
        self.digests: set[bytes] = set()
        self.last_activity_s = clock.running_s()
        self.last_chunk_s = float("-inf")
        self.queued: deque[RecordSent] = deque()
        self._socket = sock
        self._area = area
        self._missing: list[bytes] | None = None  # the unsent chunks of the first queued record
        self._unsent = memoryview(b"")
        self._in_chunk = False
        self._last = b""
        self._sequence = self._acked = 0
        self._received = bytearray()
        sock.setblocking(False)

    @property
    def flushed(self) -> bool:
        """Whether everything was handed to the kernel."""
        return not self.queued and not self._unsent

    @property
    def unacknowledged(self) -> bool:
        """Whether any record is still queued or unacknowledged."""
        return self._acked < self._sequence or bool(self.queued)

    def fileno(self) -> int:
        return self._socket.fileno()

    def queue(self, record: RecordSent) -> None:
        """Queue a record. Its sequence number is assigned when it is sent."""
        if not self.unacknowledged:
            self.last_activity_s = clock.running_s()
        self.queued.append(record)

    def write(self) -> None:
        """Send some of what is queued. Raises OSError if the connection is lost."""
        for _ in range(_WRITES_PER_TURN):
            while not self._unsent:
                if not self.queued:
                    return
                self._unsent = memoryview(self._next_frame())
            try:
                self._unsent = self._unsent[self._socket.send(self._unsent) :]
            except _WOULD_BLOCK:
                return
            self.last_activity_s = clock.running_s()
            if self._in_chunk:
                self.last_chunk_s = self.last_activity_s

    def read_acks(self) -> None:
        """Read the available acknowledgements. Raises OSError if the connection is lost, or WireError."""
        while True:
            try:
                data = self._socket.recv(4096)
            except _WOULD_BLOCK:
                break
            if not data:
                raise ConnectionResetError("connection closed by the backup node")
            self._received += data
        while len(self._received) >= _ACK_FRAME_BYTES:
            self._acked, self.accepted = unpack_ack(bytes(self._received[4:_ACK_FRAME_BYTES]))
            if not self.accepted:
                self.digests = set()
            del self._received[:_ACK_FRAME_BYTES]
            self.last_activity_s = clock.running_s()

    def close(self) -> None:
        self._socket.close()

    def _next_frame(self) -> bytes:
        """Return the next frame for the first queued record, or b"" if that record cannot be sent."""
        record = self.queued[0]
        if self._missing is None:
            self._missing = list(set(chunks.digests_of(record.payload)) - self.digests)
        self._in_chunk = bool(self._missing)
        if self._missing:
            digest = self._missing.pop()
            if (data := self._area.read(digest)) is not None:
                self.digests.add(digest)
                return framing.frame(chunks.PUT + data)
        self.queued.popleft()
        self._missing, self.withheld = None, self._in_chunk
        if self.withheld:
            return b""
        self._sequence += 1
        data = pack_record(replace(record, sequence=self._sequence), self._last)
        self._last, self.digests = record.payload, set(chunks.digests_of(record.payload))
        return framing.frame(data)
