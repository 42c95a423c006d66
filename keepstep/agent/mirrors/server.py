"""The listener for mirror traffic (`keepstep.wire.mirrors`), with one thread per connection.

Data moves directly between the socket and the store's memory, so the agent's event loop never sees it. Peers
authenticate as they do on the peer listener, over TLS if it is configured.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable

from keepstep.agent.mirrors.blocks import BLOCK_BYTES
from keepstep.agent.mirrors.store import MirrorHandle, MirrorStore, RejectedError
from keepstep.errors import WireError
from keepstep.wire import codec
from keepstep.wire.bulk import BulkConnection
from keepstep.wire.listener import ThreadedListener
from keepstep.wire.messages import PeerHello
from keepstep.wire.mirrors import (
    MAX_KEY_CHARS,
    MAX_META_BYTES,
    MirrorEntry,
    MirrorGet,
    MirrorOpen,
    MirrorPut,
    MirrorReply,
)

HELLO_TIMEOUT_S = 10.0
STALL_TIMEOUT_S = 60.0  # without progress in the middle of a request
MAX_CONNECTIONS = 1024
_CLOSE_TIMEOUT_S = 2.0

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
        self._listener: ThreadedListener | None = None

    def open(self, host: str) -> None:
        """Listen on a free port of the IP address `host`. Raises OSError."""
        self._listener = ThreadedListener(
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
        self.address = self._listener.address

    def close(self) -> None:
        """Stop listening, abort all connections and wait for their threads."""
        if self._listener is not None:
            self._listener.close(_CLOSE_TIMEOUT_S)

    def abort_fenced(self) -> None:
        """Abort the connections of fenced workers, which frees their incomplete entries."""
        if self._listener is not None:
            self._listener.abort_rejected()

    def _serve(self, connection: BulkConnection, hello: PeerHello) -> None:
        try:
            _Session(self._store, connection, hello.worker).run(self.world_size)
        except (OSError, WireError) as error:
            log.debug("closed the mirror connection of worker %s: %s", hello.worker, error)


class _Session:
    """The requests of one authenticated connection."""

    def __init__(self, store: MirrorStore, connection: BulkConnection, worker: int) -> None:
        self._store = store
        self._connection = connection
        self._worker = worker

    def run(self, world_size: int) -> None:
        request = self._connection.receive_message(MirrorOpen)
        try:
            if not 0 <= request.rank < world_size:
                raise RejectedError(f"there is no rank {request.rank}")
            if request.mode != "read" and request.generation is None:
                raise RejectedError("a writer must name its generation")
            handle = self._store.open(request.rank, self._worker, request.generation)
            try:
                self._serve(handle, request)
            finally:
                self._store.close(handle)
        except RejectedError as error:
            self._connection.send_message(MirrorReply(error=str(error), refused=error.refused))

    def _serve(self, handle: MirrorHandle, request: MirrorOpen) -> None:
        connection = self._connection
        if request.mode == "discard":
            self._store.discard(handle, self._worker)
            connection.send_message(MirrorReply())
            return
        if request.mode == "write":
            self._store.begin_writing(handle, self._worker, request.reserve_bytes)
        entries, handle.entries = handle.entries, []
        self._reply(handle, len(entries))
        for entry in entries:
            connection.send_message(entry)
        while True:
            connection.set_timeout(None)  # a step can take any time
            message = codec.decode(connection.receive_frame())
            connection.set_timeout(STALL_TIMEOUT_S)
            match message:
                case MirrorPut(entry=MirrorEntry() as entry):
                    self._put(handle, entry, message.drop)
                case MirrorPut():
                    self._store.commit(handle, None, message.drop)
                    self._reply(handle)
                case MirrorGet():
                    self._get(handle, message)
                case _:
                    raise WireError(f"{type(message).__name__} is not a request for a mirror")

    def _put(self, handle: MirrorHandle, entry: MirrorEntry, drop: tuple[str, ...]) -> None:
        if entry.size_bytes < 0 or len(entry.key) > MAX_KEY_CHARS or len(entry.meta) > MAX_META_BYTES:
            raise WireError("the size, key or metadata of an entry is out of bounds")
        try:
            value = self._store.allocate(handle, entry)
        except RejectedError:
            self._skip_body(entry)  # the writer reads the reason only after it has sent the body
            raise
        try:
            for view in value.views():
                self._connection.receive_into(view)
            value.checksums = self._receive_checksums(entry)
            self._store.commit(handle, value, drop)
        except BaseException:
            self._store.release(handle, value)
            raise
        self._reply(handle)

    def _skip_body(self, entry: MirrorEntry) -> None:
        scratch = memoryview(bytearray(min(entry.size_bytes, BLOCK_BYTES)))
        for start in range(0, entry.size_bytes, BLOCK_BYTES):
            self._connection.receive_into(scratch[: entry.size_bytes - start])
        self._receive_checksums(entry)

    def _receive_checksums(self, entry: MirrorEntry) -> bytes:
        return self._connection.receive_frame(64 + entry.size_bytes // 1024)

    def _get(self, handle: MirrorHandle, request: MirrorGet) -> None:
        value = self._store.pin(handle, request.key, request.serial)
        try:
            self._reply(handle)
            for view in value.views():
                self._connection.send(view)
            self._connection.send_frame(value.checksums)
        finally:
            self._store.release(handle, value)

    def _reply(self, handle: MirrorHandle, entries: int = 0) -> None:
        mirror = handle.mirror
        self._connection.send_message(
            MirrorReply(entries=entries, held_bytes=mirror.held_bytes, peak_bytes=mirror.peak_bytes)
        )
