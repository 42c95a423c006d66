"""The listener for mirror traffic (`keepstep.wire.mirrors`), with one thread per connection.

Data moves directly between the socket and the store's memory, so the agent's event loop never sees it. Without
TLS, an extent of up to 64 MiB takes one system call, so the threads do not wait for each other's GIL. Peers
authenticate as they do on the peer listener, over TLS if it is configured.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NoReturn

from keepstep.agent.mirrors.buffers import BufferRefusedError
from keepstep.agent.mirrors.store import MirrorHandle, MirrorStore, RejectedError, Value
from keepstep.errors import WireError
from keepstep.wire import codec
from keepstep.wire.identity import pid_scope
from keepstep.wire.messages import PeerHello
from keepstep.wire.mirrors import (
    MAX_KEY_CHARS,
    MAX_MAPPED_ENTRIES,
    MAX_META_BYTES,
    BufferGet,
    BufferKeep,
    BufferPut,
    BufferReply,
    MirrorEntry,
    MirrorGet,
    MirrorJoin,
    MirrorOpen,
    MirrorPut,
    MirrorRelease,
    MirrorReply,
)
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.wire.transport.listener import ThreadedListener

HELLO_TIMEOUT_S = 10.0
STALL_TIMEOUT_S = 60.0  # without progress in the middle of a request
MAX_CONNECTIONS = 1024
_CLOSE_TIMEOUT_S = 2.0
_SKIP_BYTES = 2 << 20
_CHECKED_BYTES = 64 << 20  # of a buffer, between two readings of the free memory

log = logging.getLogger(__name__)


class MirrorServer:
    """Serves a store between `open` and `close`.

    Args:
        fenced: Returns why a worker is fenced, or None. It is called from the server's threads.
    """

    def __init__(
        self,
        store: MirrorStore,
        node: str,
        token: str,
        tls: ssl.SSLContext | None = None,
        fenced: Callable[[int], str | None] = lambda worker: None,
    ) -> None:
        self.address = ""
        self.world_size = 1 << 31
        self._store = store
        self._node = node
        self._token = token
        self._tls = tls
        self._fenced = fenced
        self._listeners: list[ThreadedListener] = []
        self._rails: list[str] = []

    def open(self, host: str, rails: Sequence[str] = ()) -> None:
        """Listen on a free port of the IP address `host`. Raises OSError.

        Args:
            rails: The IP addresses to which other nodes send large entries. By default, that is `host`.
        """
        self.address = self._listen(host)
        for rail in rails:
            try:
                self._rails.append(self.address if rail == host else self._listen(rail))
            except OSError as error:
                log.warning("mirrors cannot use the address %s: %s", rail, error)

    def _listen(self, host: str) -> str:
        listener = ThreadedListener(
            host,
            self._token,
            "mirror",
            self._serve,
            tls=self._tls,
            hello_timeout_s=HELLO_TIMEOUT_S,
            max_connections=MAX_CONNECTIONS,
            node=self._node,
            rejection_reason=lambda hello: self._fenced(hello.worker),
        )
        self._listeners.append(listener)
        return listener.address

    def close(self) -> None:
        """Stop listening, abort all connections and wait for their threads."""
        for listener in self._listeners:
            listener.close(_CLOSE_TIMEOUT_S)

    def abort_fenced(self) -> None:
        """Abort the connections of fenced workers, which frees their incomplete entries."""
        for listener in self._listeners:
            listener.abort_rejected()

    def _serve(self, connection: BulkConnection, hello: PeerHello) -> None:
        is_local = hello.node == self._node
        rails = (self.address,) if is_local or not self._rails else tuple(self._rails)
        try:
            _Session(self._store, connection, hello.worker, rails, is_local=is_local).run(self.world_size)
        except (OSError, WireError) as error:
            log.debug("closed the mirror connection of worker %s: %s", hello.worker, error)


class _Session:
    """The requests of one authenticated connection."""

    def __init__(
        self,
        store: MirrorStore,
        connection: BulkConnection,
        worker: int,
        rails: tuple[str, ...],
        *,
        is_local: bool,
    ) -> None:
        self._store = store
        self._connection = connection
        self._worker = worker
        self._rails = rails
        self._is_local = is_local
        self._may_map = False
        self._mapped: list[Value] = []  # pinned for the reader

    def run(self, world_size: int) -> None:
        request = codec.decode(self._connection.receive_frame())
        if isinstance(request, BufferPut | BufferGet | BufferKeep):
            self._connection.set_timeout(STALL_TIMEOUT_S)
            self._serve_buffers(request, world_size)
            return
        try:
            if isinstance(request, MirrorJoin):
                handle = self._store.join(request.rank, self._worker, request.writer)
                self._reply(handle)
                self._answer_requests(handle)
            if not isinstance(request, MirrorOpen):
                raise WireError(f"expected MirrorOpen, got {type(request).__name__}")
            if not 0 <= request.rank < world_size:
                raise RejectedError(f"there is no rank {request.rank}")
            if request.mode != "read" and request.generation is None:
                raise RejectedError("a writer must name its generation")
            handle = self._store.open(request.rank, self._worker, request.generation)
            try:
                self._serve(handle, request)
            finally:
                while self._mapped:
                    self._store.release(handle, self._mapped.pop())
                self._store.close(handle)
        except RejectedError as error:
            self._connection.send_message(MirrorReply(error=str(error), refused=error.refused))

    def _serve_buffers(self, request: BufferPut | BufferGet | BufferKeep, world_size: int) -> None:
        connection, buffers = self._connection, self._store.buffers
        if not 0 <= request.rank < world_size:
            connection.send_message(BufferReply(error=f"there is no rank {request.rank}"))
        elif isinstance(request, BufferKeep):
            connection.send_message(BufferReply(names=buffers.keep(request.rank, set(request.names))))
        elif isinstance(request, BufferPut):
            try:
                self._receive_buffer(request)
            except BufferRefusedError as error:
                connection.send_message(BufferReply(error=str(error)))
        elif (memory := buffers.get(request.rank, request.name)) is None:
            connection.send_message(BufferReply(error="the copy is not here"))
        else:
            connection.send_message(BufferReply())
            connection.send(memoryview(memory))

    def _receive_buffer(self, request: BufferPut) -> None:
        connection, buffers = self._connection, self._store.buffers
        if request.size_bytes <= 0:
            raise WireError("the size of a buffer is out of bounds")
        with buffers.arriving(request.size_bytes) as memory:
            connection.send_message(BufferReply())
            for start in range(0, request.size_bytes, _CHECKED_BYTES):
                if start and not buffers.has_room():
                    raise BufferRefusedError("memory has run short")
                connection.receive_into(memoryview(memory)[start : start + _CHECKED_BYTES])
            name = connection.receive_frame(MAX_KEY_CHARS).decode(errors="replace")
            buffers.add(request.rank, name, memory)
        connection.send_message(BufferReply())

    def _serve(self, handle: MirrorHandle, request: MirrorOpen) -> None:
        connection = self._connection
        if request.mode == "discard":
            self._store.discard(handle, self._worker)
            connection.send_message(MirrorReply())
            return
        begin = self._begin_writing if request.mode == "write" else self._begin_reading
        reply = begin(handle, request)
        entries, handle.entries = handle.entries, []
        mirror = handle.mirror
        connection.send_message(
            replace(reply, entries=len(entries), held_bytes=mirror.held_bytes, peak_bytes=mirror.peak_bytes)
        )
        for entry in entries:
            connection.send_message(entry)
        self._answer_requests(handle)

    def _begin_reading(self, handle: MirrorHandle, request: MirrorOpen) -> MirrorReply:
        file = handle.mirror.arena.file
        if file is None or not self._is_local:
            return MirrorReply()
        if request.pid_scope != pid_scope():  # the agent's PID would name another process there
            return MirrorReply(unshared_reason="the reader cannot see the agent's process")
        self._may_map = True
        return MirrorReply(file=file)

    def _begin_writing(self, handle: MirrorHandle, request: MirrorOpen) -> MirrorReply:
        self._store.begin_writing(handle, self._worker, request.reserve_bytes)
        reply = MirrorReply(writer=handle.number, rails=self._rails)
        if not self._is_local:
            return reply
        if request.pid_scope != pid_scope() or not 0 < request.pid < 1 << 31:
            return replace(reply, unshared_reason="the agent cannot see the rank's process")
        try:
            return replace(reply, file=self._store.share(handle, request.pid))
        except OSError as error:
            return replace(reply, unshared_reason=str(error))

    def _answer_requests(self, handle: MirrorHandle) -> NoReturn:
        connection = self._connection
        while True:
            connection.set_timeout(None)  # a step can take any time
            message = codec.decode(connection.receive_frame())
            connection.set_timeout(STALL_TIMEOUT_S)
            match message:
                case MirrorPut(entry=MirrorEntry() as entry):
                    self._put(handle, entry, message)
                case MirrorPut():
                    self._store.commit(handle, None, message.drop, message.ticket)
                    self._reply(handle)
                case MirrorGet(shared=True):
                    self._share(handle, message)
                case MirrorRelease():
                    self._release(handle, message)
                case MirrorGet():
                    self._get(handle, message)
                case _:
                    raise WireError(f"{type(message).__name__} is not a request for a mirror")

    def _put(self, handle: MirrorHandle, entry: MirrorEntry, request: MirrorPut) -> None:
        if entry.size_bytes < 0 or len(entry.key) > MAX_KEY_CHARS or len(entry.meta) > MAX_META_BYTES:
            raise WireError("the size, key or metadata of an entry is out of bounds")
        if request.shared and handle.pid is None:
            raise WireError("the mirror's memory is not shared with this writer")
        try:
            value = self._store.allocate(handle, entry)
        except RejectedError:
            if not request.shared:
                self._skip_body(entry)  # the writer reads the reason only after it has sent the body
            raise
        try:
            if request.shared:
                value.writing_pid = handle.pid
                self._connection.send_message(MirrorReply(extents=tuple(value.extents)))
            else:
                for view in value.views():
                    self._connection.receive_into(view)
            value.checksums = self._receive_checksums(entry)
            value.writing_pid = None
            self._store.commit(handle, value, request.drop, request.ticket, ordered=request.ordered)
        except BaseException:
            self._store.release(handle, value)
            raise
        self._reply(handle)

    def _skip_body(self, entry: MirrorEntry) -> None:
        scratch = memoryview(bytearray(min(entry.size_bytes, _SKIP_BYTES)))
        for start in range(0, entry.size_bytes, _SKIP_BYTES):
            self._connection.receive_into(scratch[: entry.size_bytes - start])
        self._receive_checksums(entry)

    def _receive_checksums(self, entry: MirrorEntry) -> bytes:
        return self._connection.receive_frame(64 + entry.size_bytes // 256)

    def _get(self, handle: MirrorHandle, request: MirrorGet) -> None:
        value = self._store.pin(handle, request.key, request.serial)
        try:
            self._reply(handle)
            for view in value.views():
                self._connection.send(view)
            self._connection.send_frame(value.checksums)
        finally:
            self._store.release(handle, value)

    def _share(self, handle: MirrorHandle, request: MirrorGet) -> None:
        if not self._may_map:
            raise RejectedError("the mirror's memory is not shared with this reader")
        if len(self._mapped) >= MAX_MAPPED_ENTRIES:
            raise RejectedError(f"the reader already maps {MAX_MAPPED_ENTRIES} entries")
        value = self._store.pin(handle, request.key, request.serial)
        self._mapped.append(value)
        self._connection.send_message(MirrorReply(extents=tuple(value.extents)))
        self._connection.send_frame(value.checksums)

    def _release(self, handle: MirrorHandle, request: MirrorRelease) -> None:
        value = next((value for value in self._mapped if value.entry.serial == request.serial), None)
        if value is None:
            raise RejectedError(f"the reader maps no entry with the serial {request.serial}")
        self._mapped.remove(value)
        self._store.release(handle, value)
        self._reply(handle)

    def _reply(self, handle: MirrorHandle) -> None:
        mirror = handle.mirror
        self._connection.send_message(MirrorReply(held_bytes=mirror.held_bytes, peak_bytes=mirror.peak_bytes))
