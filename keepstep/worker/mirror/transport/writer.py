"""The background threads that write one mirror, each with a connection of its own.

The *main* connection opens the mirror and makes the changes whose order matters. Once there are large entries,
*data* connections join it and write one entry each at a time, so that copies, checksums and sending overlap. If a
data connection fails, another connection repeats its entry. If the main connection fails, so does the writer.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace

from keepstep import clock
from keepstep.errors import KeepstepError, ProtectionError, WireError
from keepstep.wire.memory.mirror_memory import RequestFile
from keepstep.wire.mirrors import MAX_KEY_CHARS, MAX_META_BYTES, MirrorEntry, MirrorPut, MirrorReply
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.worker.mirror.transport.bodies import (
    GATHER_BYTES,
    LARGE_BYTES,
    Body,
    BodyWriter,
    Buffer,
    HostBody,
    description_checksum,
    new_buffer,
)
from keepstep.worker.mirror.transport.delay import MirrorTraffic
from keepstep.worker.mirror.transport.mapping import MirrorMapping
from keepstep.worker.process.counters import COUNTERS

MAX_QUEUED = 65_536
DATA_CONNECTIONS = 4  # or one per rail, if that is more
# A send can take twice this long to fail. The entry must still be repeated before the rank gives up its mirror.
RAIL_TIMEOUT_S = 3.0
FIRST_REJOIN_S = 30.0
LAST_REJOIN_S = 3600.0
_JOIN_TIMEOUT_S = 1.0
_FREED_CHECK_S = 0.1

_Open = Callable[[BulkConnection], tuple[MirrorReply, dict[str, MirrorEntry]]]
_Join = Callable[[BulkConnection, str, int], None]


class MirrorError(KeepstepError):
    """A request to a mirror failed. `corrupt` means a checksum mismatch, and `refused` a lack of memory."""

    def __init__(self, reason: str, *, corrupt: bool = False, refused: bool = False) -> None:
        super().__init__(reason)
        self.corrupt = corrupt
        self.refused = refused


def receive_reply(connection: BulkConnection) -> MirrorReply:
    """Return the agent's next reply. Raises MirrorError if it reports an error."""
    reply = connection.receive_message(MirrorReply)
    if reply.error:
        raise MirrorError(reply.error, refused=reply.refused)
    return reply


@dataclass(frozen=True, slots=True)
class _Change:
    request: MirrorPut
    body: Body

    @property
    def suits_data_connection(self) -> bool:
        return not self.request.ordered and self.body.size_bytes >= LARGE_BYTES


class MirrorWriter:
    """Makes changes to one mirror in the background. Thread-safe. A writer that has failed stays failed.

    Each change has a *ticket*, counted from 1. Ticket 0 stands for opening the mirror.

    Args:
        open_mirror: Opens the main connection, and returns the agent's reply and the mirror's entries.
        join: Opens a data connection, given an address and the writer's number from that reply.
        warn: Tells the user why a slower path is used.
        request_file: See `keepstep.wire.memory.mirror_memory.open_file`.

    Attributes:
        failure: "" while it works, "refused" if the agent lacks memory, and otherwise "unreachable".
        reason: The cause of the failure.
        entries: What the mirror holds after the last acknowledged change. It is replaced, not modified.
        held_bytes: The mirror's memory as measured by the agent, and `peak_bytes` its maximum.
    """

    def __init__(
        self,
        node: str,
        open_mirror: _Open,
        join: _Join,
        warn: Callable[[str], None],
        request_file: RequestFile | None = None,
    ) -> None:
        self.node = node
        self.failure = self.reason = ""
        self.entries: dict[str, MirrorEntry] = {}
        self.held_bytes = self.peak_bytes = 0
        self.traffic = MirrorTraffic()
        self._join = join
        self._warn = warn
        self._request_file = request_file
        self._mapping: MirrorMapping | None = None
        self._stopped_reading = threading.Event()
        self._changed = threading.Condition()  # guards all that follows
        self._queue: deque[_Change] = deque()
        self._running: dict[int, _Change] = {}  # by ticket
        self._issued = 0
        self._acknowledged = -1
        self._acknowledged_early: set[int] = set()
        self._measured_until_s = 0.0
        self._connections: set[BulkConnection] = set()
        self._ready_data_connections = 0
        self._data_threads: list[threading.Thread] = []
        self._thread = threading.Thread(
            target=self._run_main, args=(open_mirror,), name="keepstep-mirror", daemon=True
        )
        self._thread.start()

    @property
    def sent_bytes(self) -> int:
        """The size of all acknowledged entries."""
        return self.traffic.sent_bytes

    @property
    def shares_memory(self) -> bool:
        """Whether entries are written into the agent's memory. Known once ticket 0 is done."""
        return self._mapping is not None

    def put(
        self,
        key: str,
        parts: Iterable[Buffer],
        *,
        step: int,
        meta: bytes = b"",
        size_bytes: int | None = None,
        drop: Iterable[str] = (),
    ) -> int:
        """Queue an entry without copying it, and return its ticket.

        Once it and all earlier changes are complete, it atomically replaces `key` and deletes the keys in `drop`.

        Args:
            parts: The entry's bytes. They must not change until the ticket is done or `close` has returned.
                With `size_bytes`, they are iterated on the background thread, and each part is consumed before
                the next one is requested.
            step: The step that the entry leads to.
            meta: Up to 1 MiB that is returned with every listing.
        """
        if size_bytes is None:
            parts = list(parts)
            size_bytes = sum(memoryview(part).nbytes for part in parts)
        request = MirrorPut(entry=self._describe(key, size_bytes, step, meta), drop=tuple(drop))
        return self._enqueue(request, HostBody(parts, size_bytes))

    def add(self, key: str, body: Body, *, step: int) -> int:
        """Queue an entry with a new key, and return its ticket.

        Consecutive entries of this kind are stored in any order, and a body may be written more than once.
        """
        return self._enqueue(MirrorPut(entry=self._describe(key, body.size_bytes, step), ordered=False), body)

    def drop(self, keys: Iterable[str]) -> int:
        """Queue the deletion of `keys`, and return its ticket."""
        return self._enqueue(MirrorPut(entry=None, drop=tuple(keys)), HostBody((), 0))

    def done(self, ticket: int) -> bool:
        """Return whether the change and all earlier ones were acknowledged."""
        return self._acknowledged >= ticket

    def wait(self, ticket: int, timeout_s: float, cancelled: Callable[[], bool] = lambda: False) -> bool:
        """Wait until the ticket is done. Return False after a failure, the timeout or a cancellation."""
        with self._changed:
            clock.wait_for(self._changed, lambda: self.done(ticket) or self.failure or cancelled(), timeout_s)
            return self.done(ticket)

    def wake(self) -> None:
        """Make `wait` call its `cancelled` again."""
        with self._changed:
            self._changed.notify_all()

    def close(self, reason: str = "the connection was closed") -> None:
        """Abandon the queued changes. No entry whose parts are read after this call is ever stored."""
        self._fail("unreachable", reason)
        if threading.current_thread() is not self._thread:
            clock.wait(self._stopped_reading.wait, _JOIN_TIMEOUT_S)

    def _describe(self, key: str, size_bytes: int, step: int, meta: bytes = b"") -> MirrorEntry:
        if len(key) > MAX_KEY_CHARS or len(meta) > MAX_META_BYTES:
            self._fail("refused", f"the key or the {len(meta)} bytes of metadata of an entry are too long")
        entry = MirrorEntry(key=key, size_bytes=size_bytes, step=step, meta=bytes(meta))
        return replace(entry, checksum=description_checksum(entry))

    def _enqueue(self, request: MirrorPut, body: Body) -> int:
        with self._changed:
            self._issued += 1
            if len(self._queue) >= MAX_QUEUED:
                self._fail("unreachable", f"{MAX_QUEUED} changes are waiting to be sent")
            if not self.failure:
                self._queue.append(_Change(replace(request, ticket=self._issued), body))
                self._changed.notify_all()
            return self._issued

    def _fail(self, failure: str, reason: str) -> None:
        with self._changed:
            for connection in self._connections:
                connection.abort()
            if not self.failure:
                self.reason, self.failure = reason, failure
            self._queue.clear()
            self._running.clear()
            self._changed.notify_all()

    # ---- the background threads ----

    @contextlib.contextmanager
    def _connection(self) -> Iterator[BulkConnection]:
        """Yield a new connection that is aborted if the writer fails."""
        connection = BulkConnection()
        with self._changed:
            self._connections.add(connection)
            if self.failure:
                connection.abort()
        try:
            yield connection
        finally:
            with self._changed:
                self._connections.remove(connection)
            connection.close()

    def _fail_with(self, error: Exception) -> None:
        refused = isinstance(error, MirrorError) and error.refused
        self._fail("refused" if refused else "unreachable", str(error) or type(error).__name__)

    def _run_main(self, open_mirror: _Open) -> None:
        with self._connection() as connection:
            try:
                opened, self.entries = open_mirror(connection)
                self._map(opened)
                self._acknowledge(0, opened)
                scratch = new_buffer(GATHER_BYTES)
                while (change := self._take(is_main=True)) is not None:
                    if change.suits_data_connection and not self._data_threads:
                        self._start_data_threads(opened)
                    self._send(connection, change, scratch)
            except Exception as error:  # also from the caller's iterator: a mirror never stops training
                self._fail_with(error)
        for thread in self._data_threads:
            thread.join()  # their connections are aborted, and their waits for the GPU have deadlines
        self._stopped_reading.set()
        if self._mapping is not None:
            self._mapping.close()

    def _map(self, opened: MirrorReply) -> None:
        reason = opened.unshared_reason
        if opened.file is not None:
            try:
                self._mapping = MirrorMapping(opened.file, self._warn, self._request_file)
            except OSError as error:
                reason = f"the rank cannot open the agent's memory through /proc or its socket ({error})"
        if reason is not None:
            COUNTERS.mirror_tcp_reason = reason
            self._warn(f"the mirror on {self.node} uses TCP, which is slower than shared memory: {reason}")

    def _start_data_threads(self, opened: MirrorReply) -> None:
        for number in range(max(DATA_CONNECTIONS, len(opened.rails))):
            arguments = (opened.rails[number % len(opened.rails)], opened.writer)
            thread = threading.Thread(
                target=self._run_data, args=arguments, name="keepstep-mirror-data", daemon=True
            )
            thread.start()
            self._data_threads.append(thread)

    def _run_data(self, address: str, writer_number: int) -> None:
        pause_s = FIRST_REJOIN_S
        while not self.failure:
            try:
                with self._connection() as connection:
                    self._join(connection, address, writer_number)
                    if not self.shares_memory:
                        connection.set_timeout(RAIL_TIMEOUT_S)
                    self._send_large_entries(connection)
                return
            except (OSError, WireError, ProtectionError) as error:
                reason = str(error)
            except Exception as error:
                self._fail_with(error)
                return
            # If the whole node is lost, the main connection fails meanwhile, and the rail is not to blame.
            with self._changed:
                self._changed.wait_for(lambda: self.failure, pause_s)
            if not self.failure:
                self._warn(f"the mirror on {self.node} has had to do without its address {address}: {reason}")
            pause_s = min(2 * pause_s, LAST_REJOIN_S)

    def _send_large_entries(self, connection: BulkConnection) -> None:
        scratch = new_buffer(GATHER_BYTES)
        change = None
        with self._changed:
            self._ready_data_connections += 1
        try:
            while (change := self._take(is_main=False)) is not None:
                self._send(connection, change, scratch)
        finally:
            with self._changed:
                self._ready_data_connections -= 1
                if change is not None and self._running.pop(change.request.ticket, None) is not None:
                    self._queue.appendleft(change)
                self._changed.notify_all()

    def _take(self, *, is_main: bool) -> _Change | None:
        """Wait for a change that this connection may make now. Returns None once the writer has failed."""
        watched = self._mapping if is_main else None
        with self._changed:
            while not self._changed.wait_for(
                lambda: self.failure or (self._queue and self._may_start(is_main=is_main)),
                None if watched is None else _FREED_CHECK_S,
            ):
                if watched is not None and not self._queue and watched.was_freed():
                    self.drop(())  # the agent rejects any change with its reason, which closes the mapping
            if self.failure:
                return None
            if not self._running:
                self._measured_until_s = clock.running_s()
            change = self._queue.popleft()
            self._running[change.request.ticket] = change
            if self._queue and self._data_threads:
                self._changed.notify_all()
            return change

    def _may_start(self, *, is_main: bool) -> bool:
        change = self._queue[0]
        if change.request.ordered:
            return is_main and not self._running
        if any(other.request.ordered for other in self._running.values()):
            return False
        # The main connection may be on a slower network than the rails.
        needs_main = not (change.suits_data_connection and self._ready_data_connections)
        return is_main == needs_main

    def _send(self, connection: BulkConnection, change: _Change, scratch: memoryview) -> None:
        request, body = change.request, change.body
        began_s = clock.running_s()
        mapping = self._mapping if body.size_bytes else None
        connection.send_message(request if mapping is None else replace(request, shared=True))
        if request.entry is not None:
            extents = () if mapping is None else receive_reply(connection).extents
            target = BodyWriter(connection, body.size_bytes, scratch, mapping, extents)
            body.write_to(target)
            target.finish()
        reply = receive_reply(connection)
        body.release()  # the caller may count on its tensors being freed once the ticket is done
        with self._changed:
            entries = dict(self.entries)
            for key in request.drop:
                entries.pop(key, None)
            if request.entry is not None:
                entries.pop(request.entry.key, None)
                entries[request.entry.key] = request.entry
            self.entries = entries
            now_s = clock.running_s()
            self.traffic.add_request(body.size_bytes, now_s - began_s)
            self.traffic.sending_s += now_s - self._measured_until_s
            COUNTERS.mirrored_bytes += body.size_bytes
            if not self.shares_memory:
                COUNTERS.network_s += now_s - self._measured_until_s
            self._measured_until_s = now_s
            self._acknowledge(request.ticket, reply)

    def _acknowledge(self, ticket: int, reply: MirrorReply) -> None:
        with self._changed:
            self.held_bytes = reply.held_bytes
            self.peak_bytes = max(self.peak_bytes, reply.peak_bytes)
            self._running.pop(ticket, None)
            self._acknowledged_early.add(ticket)
            while self._acknowledged + 1 in self._acknowledged_early:
                self._acknowledged += 1
                self._acknowledged_early.remove(self._acknowledged)
            self._changed.notify_all()
