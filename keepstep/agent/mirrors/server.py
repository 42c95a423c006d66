"""The listener for mirror traffic (`keepstep.wire.mirrors`), with one thread per connection.

Data moves directly between the socket and the store's memory, so the agent's event loop never sees it. Peers
authenticate as they do on the peer listener, over TLS if it is configured.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import ssl
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from keepstep.agent.mirrors.blocks import BLOCK_BYTES
from keepstep.agent.mirrors.store import Handle, MirrorStore, RejectedError
from keepstep.errors import WireError
from keepstep.wire import auth, codec
from keepstep.wire.address import format_address
from keepstep.wire.bulk import BulkConnection
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, PeerHello, PeerWelcome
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
MAX_UNAUTHENTICATED = 64  # one more displaces the oldest
MAX_CONNECTIONS = 1024
_ACCEPT_TIMEOUT_S = 1.0
_JOIN_TIMEOUT_S = 2.0
# An idle connection to a lost node is closed after a minute.
_KEEPALIVE = ((socket.TCP_KEEPIDLE, 30), (socket.TCP_KEEPINTVL, 10), (socket.TCP_KEEPCNT, 3))

log = logging.getLogger(__name__)


@dataclass(eq=False, slots=True)
class _Peer:
    connection: BulkConnection = field(default_factory=BulkConnection)
    accepted_s: float = field(default_factory=time.monotonic)
    worker: int | None = None  # None until it has authenticated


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
        self._lock = threading.Lock()
        self._peers: dict[_Peer, threading.Thread] = {}
        self._listening: tuple[socket.socket, threading.Thread] | None = None
        self._closed = threading.Event()

    def open(self, host: str) -> None:
        """Listen on a free port of the IP address `host`. Raises OSError."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, 0), family=family, backlog=MAX_CONNECTIONS)
        listener.settimeout(_ACCEPT_TIMEOUT_S)
        self.address = format_address(*listener.getsockname()[:2])
        thread = threading.Thread(target=self._accept, args=(listener,), name="keepstep-mirrors", daemon=True)
        self._listening = (listener, thread)
        thread.start()

    def close(self) -> None:
        """Stop listening, abort all connections and wait for their threads."""
        self._closed.set()
        if self._listening is None:
            return
        listener, thread = self._listening
        with contextlib.suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)
        thread.join(_JOIN_TIMEOUT_S)
        listener.close()
        with self._lock:
            peers = dict(self._peers)
        for peer in peers:
            peer.connection.abort()
        until_s = time.monotonic() + _JOIN_TIMEOUT_S
        for thread in peers.values():
            thread.join(max(0.0, until_s - time.monotonic()))

    def abort_fenced(self) -> None:
        """Abort the connections of fenced workers, which frees their incomplete entries."""
        with self._lock:
            peers = list(self._peers)
        for peer in peers:
            if peer.worker is not None and self._fenced(peer.worker) is not None:
                peer.connection.abort()

    def _accept(self, listener: socket.socket) -> None:
        while not self._closed.is_set():
            try:
                self._start(listener.accept()[0])
            except TimeoutError:
                pass
            except OSError:  # closed, or out of file descriptors
                self._closed.wait(0.1)
            with self._lock:
                waiting = [peer for peer in self._peers if peer.worker is None]
            for age, peer in enumerate(reversed(waiting)):
                if age >= MAX_UNAUTHENTICATED or time.monotonic() - peer.accepted_s > HELLO_TIMEOUT_S:
                    peer.connection.abort()

    def _start(self, sock: socket.socket) -> None:
        peer = _Peer()
        peer.connection.attach(sock)
        thread = threading.Thread(target=self._serve, args=(peer,), name="keepstep-mirror", daemon=True)
        with self._lock, contextlib.suppress(RuntimeError):  # no more threads
            if len(self._peers) < MAX_CONNECTIONS:
                thread.start()
                self._peers[peer] = thread
                return
        sock.close()

    def _serve(self, peer: _Peer) -> None:
        try:
            peer.worker = self._authenticate(peer.connection)
            _Session(self._store, peer.connection, peer.worker).run(self.world_size)
        except (OSError, WireError) as error:
            log.debug("closed the mirror connection of worker %s: %s", peer.worker, error)
        finally:
            peer.connection.close()
            with self._lock:
                del self._peers[peer]

    def _authenticate(self, connection: BulkConnection) -> int:
        """Run the listener's side of the handshake, and return the worker's number."""
        sock = connection.socket
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
        if self._tls is not None:
            sock.settimeout(HELLO_TIMEOUT_S)
            secure = self._tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
            connection.attach(secure)
            secure.do_handshake()
        connection.set_timeout(HELLO_TIMEOUT_S)
        banner = auth.make_banner()
        connection.send(banner)
        greeting = connection.receive_frame(auth.MAX_GREETING_BYTES)
        data = auth.verify_greeting(self._token, banner, greeting)
        if data is None:
            raise WireError("the peer does not have this job's token")
        hello = codec.decode(data)
        if not isinstance(hello, PeerHello):
            raise WireError("the first message was not a PeerHello")
        if (hello.version, hello.to, hello.role) != (PROTOCOL_VERSION, self.address, "mirror"):
            reason: str | None = f"this is the mirror listener {self.address} of protocol {PROTOCOL_VERSION}"
        else:
            reason = self._fenced(hello.worker)
        answer = PeerWelcome(node=self._node) if reason is None else Fenced(reason=reason)
        connection.send_frame(auth.reply(self._token, banner, greeting, codec.encode(answer)))
        if reason is not None:
            raise WireError(reason)
        return hello.worker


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

    def _serve(self, handle: Handle, request: MirrorOpen) -> None:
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

    def _put(self, handle: Handle, entry: MirrorEntry, drop: tuple[str, ...]) -> None:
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

    def _get(self, handle: Handle, request: MirrorGet) -> None:
        value = self._store.pin(handle, request.key, request.serial)
        try:
            self._reply(handle)
            for view in value.views():
                self._connection.send(view)
            self._connection.send_frame(value.checksums)
        finally:
            self._store.release(handle, value)

    def _reply(self, handle: Handle, entries: int = 0) -> None:
        mirror = handle.mirror
        self._connection.send_message(
            MirrorReply(entries=entries, held_bytes=mirror.held_bytes, peak_bytes=mirror.peak_bytes)
        )
