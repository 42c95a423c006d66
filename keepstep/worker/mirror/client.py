"""A worker's access to the mirrors in agents' memory: write one in the background, find one, and read it.

A mirror is an ordered key-value store per agent and rank. It outlives its writer, so a successor that opens the
same node continues it. Entries are opaque here.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TypeAlias

from keepstep.errors import KeepstepError
from keepstep.wire.bulk import BulkConnection
from keepstep.wire.dial import SocketCallback
from keepstep.wire.mirrors import (
    MAX_KEY_CHARS,
    MAX_META_BYTES,
    MirrorEntry,
    MirrorGet,
    MirrorOpen,
    MirrorPut,
    MirrorReply,
)
from keepstep.worker.mirror.bodies import GATHER_BYTES, Buffer, description_checksum, receive_body, send_body

Entry: TypeAlias = MirrorEntry

STALL_TIMEOUT_S = 10.0  # without progress
MAX_QUEUED = 65_536
MAX_NEAR_READERS = 8
_JOIN_TIMEOUT_S = 1.0
_FAILURES = (OSError, ValueError, KeepstepError)

_Open = Callable[[BulkConnection], tuple[MirrorReply, dict[str, Entry]]]


class MirrorError(KeepstepError):
    """A request to a mirror failed. `corrupt` means a checksum mismatch, and `refused` a lack of memory."""

    def __init__(self, reason: str, *, corrupt: bool = False, refused: bool = False) -> None:
        super().__init__(reason)
        self.corrupt = corrupt
        self.refused = refused


class MirrorClient:
    """Opens mirrors. Thread-safe.

    Args:
        dial: Opens an authenticated connection to the mirror listener of a node.
        locate: Returns a JSON list of the nodes that hold a mirror of a rank.
    """

    def __init__(
        self, dial: Callable[[str, SocketCallback], socket.socket], locate: Callable[[int], bytes | None]
    ) -> None:
        self._dial = dial
        self._locate = locate
        self._discarding: dict[tuple[str, int], threading.Thread] = {}

    def writer(self, node: str, rank: int, generation: int, reserve_bytes: int) -> MirrorWriter:
        """Start writing the mirror of `rank` on `node`, without blocking.

        Args:
            generation: A generation in which this worker runs the rank. All earlier writers are fenced.
            reserve_bytes: The most that the mirror will hold. The agent refuses it if it cannot spare that much.
        """
        request = MirrorOpen(rank=rank, mode="write", generation=generation, reserve_bytes=reserve_bytes)
        discarding = self._discarding.pop((node, rank), None)

        def open_mirror(connection: BulkConnection) -> tuple[MirrorReply, dict[str, Entry]]:
            if discarding is not None:
                discarding.join()  # it would delete the new mirror
            return self._open(node, request, connection)

        return MirrorWriter(node, open_mirror)

    def lookup(self, rank: int, generation: int | None, near: str = "") -> list[MirrorReader]:
        """Return the mirrors of `rank` on all reachable nodes. The caller closes them.

        With a `generation` in which this worker runs the rank, earlier writers can no longer change them.
        With `near`, that node comes first and only a few are opened: every node may hold a replica's tensors.
        """
        try:
            nodes = json.loads(self._locate(rank) or b"[]")
        except _FAILURES:
            return []
        if near:
            nodes = sorted(nodes, key=lambda node: node != near)[:MAX_NEAR_READERS]
        request = MirrorOpen(rank=rank, mode="read", generation=generation)
        readers = []
        for node in nodes:
            connection = BulkConnection()
            try:
                readers.append(MirrorReader(node, connection, self._open(node, request, connection)[1]))
            except _FAILURES:
                connection.close()
        return readers

    def discard(self, node: str, rank: int, generation: int) -> None:
        """Delete the mirror of `rank` on `node` in the background. If that fails, the agent does it later."""
        request = MirrorOpen(rank=rank, mode="discard", generation=generation)
        earlier = self._discarding.get((node, rank))
        if earlier is not None and earlier.is_alive():
            return

        def work() -> None:
            with contextlib.closing(BulkConnection()) as connection, contextlib.suppress(*_FAILURES):
                self._open(node, request, connection)

        thread = threading.Thread(target=work, name="keepstep-mirror-discard", daemon=True)
        thread.start()
        self._discarding[node, rank] = thread

    def _open(
        self, node: str, request: MirrorOpen, connection: BulkConnection
    ) -> tuple[MirrorReply, dict[str, Entry]]:
        self._dial(node, connection.attach)
        connection.set_timeout(STALL_TIMEOUT_S)
        connection.send_message(request)
        reply = _reply(connection)
        entries = [connection.receive_message(MirrorEntry) for _ in range(reply.entries)]
        return reply, {one.key: one for one in entries if one.checksum == description_checksum(one)}


class MirrorWriter:
    """Sends changes to one mirror, in order, from a background thread. A writer that has failed stays failed.

    Each change has a *ticket*, counted from 1. Ticket 0 stands for opening the mirror.

    Attributes:
        failure: "" while it works, "refused" if the agent lacks memory, and otherwise "unreachable".
        reason: The cause of the failure.
        entries: What the mirror holds after the last acknowledged change, oldest first. It is replaced, not modified.
        held_bytes: The mirror's memory as measured by the agent, and `peak_bytes` its maximum.
        sent_bytes: The size of all acknowledged entries, and `sending_s` the time that they took.
    """

    def __init__(self, node: str, open_mirror: _Open) -> None:
        self.node = node
        self.failure = self.reason = ""
        self.entries: dict[str, Entry] = {}
        self.held_bytes = self.peak_bytes = self.sent_bytes = 0
        self.sending_s = 0.0
        self._connection = BulkConnection()
        self._changed = threading.Condition()
        self._queue: deque[tuple[MirrorPut, Iterable[Buffer]]] = deque()
        self._issued, self._acknowledged = 0, -1
        self._thread = threading.Thread(
            target=self._run, args=(open_mirror,), name="keepstep-mirror", daemon=True
        )
        self._thread.start()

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

        Once the entry is complete, it atomically replaces `key` and deletes the keys in `drop`.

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
        if len(key) > MAX_KEY_CHARS or len(meta) > MAX_META_BYTES:
            self._fail("refused", f"the key or the {len(meta)} bytes of metadata of an entry are too long")
        entry = MirrorEntry(key=key, size_bytes=size_bytes, step=step, meta=bytes(meta))
        entry = replace(entry, checksum=description_checksum(entry))
        return self._enqueue(MirrorPut(entry=entry, drop=tuple(drop)), parts)

    def drop(self, keys: Iterable[str]) -> int:
        """Queue the deletion of `keys`, and return its ticket."""
        return self._enqueue(MirrorPut(entry=None, drop=tuple(keys)), ())

    def done(self, ticket: int) -> bool:
        """Return whether the change and all earlier ones were acknowledged."""
        return self._acknowledged >= ticket

    def wait(self, ticket: int, timeout_s: float, cancelled: Callable[[], bool] = lambda: False) -> bool:
        """Wait until the ticket is done. Return False after a failure, the timeout or a cancellation."""
        until_s = time.monotonic() + timeout_s
        with self._changed:
            while not self.done(ticket) and not self.failure and not cancelled():
                if (left_s := until_s - time.monotonic()) <= 0:
                    break
                self._changed.wait(left_s)
            return self.done(ticket)

    def wake(self) -> None:
        """Make `wait` call its `cancelled` again."""
        with self._changed:
            self._changed.notify_all()

    def close(self) -> None:
        """Abandon the queued changes. No entry whose parts are read after this call is ever stored."""
        self._fail("unreachable", "the connection was closed")
        if threading.current_thread() is not self._thread:
            self._thread.join(_JOIN_TIMEOUT_S)

    def _enqueue(self, request: MirrorPut, parts: Iterable[Buffer]) -> int:
        with self._changed:
            if len(self._queue) >= MAX_QUEUED:
                self._fail("unreachable", f"{MAX_QUEUED} changes are waiting to be sent")
            if not self.failure:
                self._queue.append((request, parts))
                self._changed.notify_all()
            self._issued += 1
            return self._issued

    def _fail(self, failure: str, reason: str) -> None:
        self._connection.abort()
        with self._changed:
            if not self.failure:
                self.reason, self.failure = reason, failure
            self._queue.clear()
            self._changed.notify_all()

    def _run(self, open_mirror: _Open) -> None:
        try:
            self._acknowledge(*open_mirror(self._connection))
            scratch = memoryview(bytearray(GATHER_BYTES))
            while self._send_next(scratch):
                pass
        except Exception as error:  # also from the caller's iterator: a mirror never stops training
            refused = isinstance(error, MirrorError) and error.refused
            self._fail("refused" if refused else "unreachable", str(error) or type(error).__name__)
        finally:
            self._connection.close()

    def _send_next(self, scratch: memoryview) -> bool:
        with self._changed:
            self._changed.wait_for(lambda: self._queue or self.failure)
            if self.failure:
                return False
            request, parts = self._queue.popleft()
        entry, began_s = request.entry, time.monotonic()
        self._connection.send_message(request)
        if entry is not None:
            send_body(self._connection, parts, entry.size_bytes, scratch)
        del parts  # the caller may count on its tensors being freed once the ticket is done
        reply = _reply(self._connection)
        entries = dict(self.entries)
        for key in request.drop:
            entries.pop(key, None)
        if entry is not None:
            entries.pop(entry.key, None)
            entries[entry.key] = entry
            self.sent_bytes += entry.size_bytes
            self.sending_s += time.monotonic() - began_s
        self._acknowledge(reply, entries)
        return True

    def _acknowledge(self, reply: MirrorReply, entries: dict[str, Entry]) -> None:
        with self._changed:
            self.entries, self.held_bytes, self.peak_bytes = entries, reply.held_bytes, reply.peak_bytes
            self._acknowledged += 1
            self._changed.notify_all()


class MirrorReader:
    """Downloads the entries of one mirror. `entries` lists them as of the lookup, oldest first."""

    def __init__(self, node: str, connection: BulkConnection, entries: dict[str, Entry]) -> None:
        self.node = node
        self.entries = entries
        self._connection = connection
        self._reading = threading.Lock()

    def read(self, key: str, into: memoryview | None = None) -> memoryview:
        """Return an entry's verified bytes, in a new buffer or at the start of `into`. Raises MirrorError."""
        entry = self.entries.get(key)
        if entry is None:
            raise MirrorError(f"the mirror on {self.node} has no entry {key}")
        data = _buffer(entry.size_bytes) if into is None else into.cast("B")[: entry.size_bytes]
        if len(data) < entry.size_bytes:
            raise MirrorError(f"the entry {key} has {entry.size_bytes} bytes, but its buffer has {len(data)}")
        with self._reading:
            try:
                self._connection.send_message(MirrorGet(key=key, serial=entry.serial))
                _reply(self._connection)
                intact = receive_body(self._connection, data)
            except _FAILURES as error:
                self._connection.close()
                raise MirrorError(f"cannot read the mirror on {self.node}: {error}") from error
        if not intact:
            raise MirrorError(f"the entry {key} of the mirror on {self.node} is corrupt", corrupt=True)
        return data

    def close(self) -> None:
        """Close the connection, and abort a running `read`. Thread-safe."""
        self._connection.abort()
        with self._reading:
            self._connection.close()


def _buffer(size_bytes: int) -> memoryview:
    """Return writable memory. Unlike a bytearray, a large one is not filled with zeros first."""
    if size_bytes < GATHER_BYTES:
        return memoryview(bytearray(size_bytes))
    return memoryview(mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))


def _reply(connection: BulkConnection) -> MirrorReply:
    reply = connection.receive_message(MirrorReply)
    if reply.error:
        raise MirrorError(reply.error, refused=reply.refused)
    return reply
