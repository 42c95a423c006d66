"""The source side of a transfer: serves state, read-only, to targets that have the job token.

Each connection has a daemon thread. torch and sockets release the GIL while copying, so training continues.
The caller must not modify a buffer between `offer` and the return of `withdraw`.
"""

from __future__ import annotations

import socket
import ssl
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from keepstep import clock
from keepstep.errors import InvariantError, WireError
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.wire.transport.framing import MAX_FRAME_BYTES
from keepstep.wire.transport.listener import ThreadedListener
from keepstep.worker.tensors.checksum import checksum
from keepstep.worker.transfer.manifest import TransferManifest
from keepstep.worker.transfer.pinned import Buffer, DeviceBuffer, flat
from keepstep.worker.transfer.protocol import (
    CHUNK,
    CHUNK_BYTES,
    MAX_REFUSAL_BYTES,
    REFUSED_PIECE,
    REQUEST,
    parse_json,
    readable,
    send_json,
)

HELLO_TIMEOUT_S = 5.0
STALL_TIMEOUT_S = 60.0  # a target that is idle for this long is dropped
_WATCH_INTERVAL_S = 0.5  # how often a waiting connection checks that its peer is still connected
_ABORT_TIMEOUT_S = 5.0  # for a thread to notice that its connection was aborted
_MAX_REQUEST_BYTES = 64 << 20
_MAX_WAIT_S = 3600.0


@dataclass(eq=False)
class _Offer:
    manifest: TransferManifest
    text: bytes
    buffers: list[Buffer]
    users: set[BulkConnection] = field(default_factory=set)
    sending: int = 0
    taken: bool = False
    withdrawn: bool = False

    def select(self, identity: str, sizes: object) -> list[Buffer] | None:
        """Return the buffers that `sizes` names, or else all of them. None if the request does not match."""
        if not isinstance(sizes, dict):
            return self.buffers if identity == self.manifest.identity() else None
        named = {spec.name: buffer for spec, buffer in zip(self.manifest.tensors, self.buffers, strict=True)}
        matches = all(name in named and named[name].nbytes == size for name, size in sizes.items())
        return [named[name] for name in sizes] if matches else None


class StateServer:
    """Serves offered state on a free port until `close`. The constructor raises OSError if it cannot listen.

    Both callbacks run on server threads.

    Args:
        host: A local IPv4 or IPv6 address.
        tls: The server context, or None for plain TCP.
        on_note: Called with the key and step that a target sends through `notify_source`.
        on_chunk: Called with the number of chunks sent to one target so far, starting at 0.
    """

    def __init__(
        self,
        host: str,
        token: str,
        *,
        max_connections: int = 64,
        tls: ssl.SSLContext | None = None,
        on_note: Callable[[str, int | None], None] | None = None,
        on_chunk: Callable[[int], None] = lambda count: None,
    ) -> None:
        self._on_note = on_note
        self._on_chunk = on_chunk
        self._awaited: Counter[str] = Counter()
        self._changed = threading.Condition()
        self._offers: dict[str, _Offer] = {}
        self._closed = False
        self._listener = ThreadedListener(
            host,
            token,
            "transfer",
            lambda connection, hello: self._serve(connection),
            tls=tls,
            hello_timeout_s=HELLO_TIMEOUT_S,
            max_connections=max_connections,
        )
        self.address = self._listener.address

    def offer(self, key: str, manifest: TransferManifest, buffers: Sequence[Buffer]) -> None:
        """Serve `buffers` under `key`, including to targets that are already waiting.

        Raises ValueError if the key is in use, the buffers do not match the manifest, or the manifest is too
        large.
        """
        pieces = [flat(buffer) for buffer in buffers]
        if [buffer.nbytes for buffer in pieces] != [spec.bytes for spec in manifest.tensors]:
            raise ValueError("the buffer sizes do not match the manifest")
        text = manifest.to_json()
        if len(text) > MAX_FRAME_BYTES:
            raise ValueError(f"a manifest of {len(text)} bytes is larger than the limit of {MAX_FRAME_BYTES}")
        with self._changed:
            if key in self._offers:
                raise ValueError(f"{key!r} is already offered; withdraw it first")
            self._offers[key] = _Offer(manifest, text, pieces)
            self._changed.notify_all()

    def taken(self, key: str) -> bool:
        """Return whether a target has fetched the manifest of the current offer under `key`."""
        with self._changed:
            offer = self._offers.get(key)
            return offer is not None and offer.taken

    def awaited(self, key: str) -> bool:
        """Return whether a target is currently waiting for an offer under `key`."""
        with self._changed:
            return self._awaited[key] > 0

    def withdraw(self, key: str) -> None:
        """Stop serving `key`. Its buffers may be modified once this returns."""
        with self._changed:
            offer = self._offers.pop(key, None)
            if offer is None:
                return
            offer.withdrawn = True
            for connection in offer.users:
                connection.abort()  # wakes a thread that is in the middle of sending
            if not clock.wait_for(self._changed, lambda: offer.sending == 0, _ABORT_TIMEOUT_S):
                raise InvariantError(
                    f"{key!r} is still being sent {_ABORT_TIMEOUT_S} s after its sockets were shut down"
                )

    def close(self) -> None:
        """Withdraw all offers, close all sockets and free the port. Idempotent."""
        with self._changed:
            if self._closed:
                return
            self._closed = True
            keys = list(self._offers)
            self._changed.notify_all()
        for key in keys:
            self.withdraw(key)
        self._listener.close(_ABORT_TIMEOUT_S)

    def _serve(self, connection: BulkConnection) -> None:
        sock, message = connection.socket, parse_json(connection.receive_frame())
        key, wait_s, identity = message.get("key"), message.get("wait_s"), message.get("identity", "")
        if not isinstance(key, str) or not isinstance(wait_s, (int, float)) or not isinstance(identity, str):
            send_json(sock, {"refused": "invalid request for this protocol version"})
            return
        if message.get("op") == "note":
            held = message.get("held")
            if self._on_note is None or not (held is None or type(held) is int):
                send_json(sock, {"refused": "this source does not accept the notification"})
                return
            self._on_note(key, held)
            send_json(sock, {"ready": True})
            return
        wait_s = min(wait_s, _MAX_WAIT_S)
        with self._changed:
            self._awaited[key] += 1
        try:
            after = message.get("after", -1)
            offer = self._wait_for(key, sock, wait_s, after if type(after) is int else -1)
        finally:
            with self._changed:
                self._awaited[key] -= 1
                self._awaited += Counter()  # drops zero counts
        if offer is None:
            send_json(sock, {"refused": f"{key!r} was not offered within {wait_s:.1f} s"})
        elif message.get("op") == "manifest":
            offer.taken = True
            connection.send_frame(offer.text)
        elif message.get("op") != "stream":
            send_json(sock, {"refused": "unknown operation"})
        elif (buffers := offer.select(identity, message.get("sizes"))) is None:
            send_json(
                sock,
                {"refused": f"{key!r} has a different state on this source (step {offer.manifest.step})"},
            )
        else:
            self._stream(connection, offer, buffers)

    def _wait_for(self, key: str, sock: socket.socket, wait_s: float, after: int) -> _Offer | None:
        """Wait up to `wait_s` for an offer under `key` of a step later than `after`."""
        until = clock.running_s() + wait_s

        def found() -> _Offer | None:
            offer = self._offers.get(key)
            return offer if offer is not None and offer.manifest.step > after else None

        while True:
            with self._changed:
                left = min(until - clock.running_s(), _WATCH_INTERVAL_S)
                self._changed.wait_for(lambda: found() or self._closed, timeout=max(left, 0.0))
                offer = found()
            if offer is not None or self._closed or clock.running_s() >= until:
                return offer
            # Peek below TLS, only to detect EOF.
            if readable(sock, 0) and not socket.socket.recv(sock, 1, socket.MSG_PEEK):
                raise ConnectionResetError("the target disconnected")

    def _stream(self, connection: BulkConnection, offer: _Offer, buffers: Sequence[Buffer]) -> None:
        sock, chunks = connection.socket, 0
        self._on_chunk(chunks)
        with self._changed:
            if offer.withdrawn:
                return
            offer.users.add(connection)
        try:
            send_json(sock, {"ready": True})
            connection.set_timeout(STALL_TIMEOUT_S)
            request = bytearray(REQUEST.size)
            while True:
                connection.receive_into(memoryview(request))
                piece, offset, length = REQUEST.unpack(request)
                fits = piece < len(buffers) and length <= _MAX_REQUEST_BYTES
                if not fits or offset + length > buffers[piece].nbytes:
                    _reject(sock, f"piece {piece}, offset {offset}, {length} bytes: out of range")
                    return
                with self._changed:
                    if offer.withdrawn:
                        return
                    offer.sending += 1
                try:
                    data = _read(buffers[piece], offset, length)
                    _send_chunk(sock, CHUNK.pack(piece, offset, length, checksum(data)), data)
                    chunks += 1
                    self._on_chunk(chunks)
                finally:
                    with self._changed:
                        offer.sending -= 1
                        if offer.withdrawn:
                            self._changed.notify_all()
        finally:
            with self._changed:
                offer.users.discard(connection)


def _read(buffer: Buffer, offset: int, length: int) -> memoryview:
    if not isinstance(buffer, DeviceBuffer):
        return buffer[offset : offset + length]
    if length > CHUNK_BYTES:
        raise WireError(f"a request for {length} bytes of GPU memory exceeds {CHUNK_BYTES}")
    data = memoryview(bytearray(length))  # a slow target must not hold a pinned buffer
    buffer.read(offset, data)
    return data


def _send_chunk(sock: socket.socket, head: bytes, data: memoryview) -> None:
    if isinstance(sock, ssl.SSLSocket):
        sock.sendall(head)
        sock.sendall(data)
        return
    sent = sock.sendmsg([head, data])
    if sent < len(head):
        sock.sendall(head[sent:])
        sent = len(head)
    sock.sendall(data[sent - len(head) :])


def _reject(sock: socket.socket, reason: str) -> None:
    text = reason.encode()[:MAX_REFUSAL_BYTES]
    sock.sendall(CHUNK.pack(REFUSED_PIECE, 0, len(text), 0) + text)
