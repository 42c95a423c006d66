"""The target side of a transfer: fetch a manifest, and receive state from all sources in parallel."""

from __future__ import annotations

import json
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.errors import WireError
from keepstep.transfer import same_host
from keepstep.transfer.checksum import checksum
from keepstep.transfer.errors import TransferCancelledError, TransferError
from keepstep.transfer.manifest import Manifest
from keepstep.transfer.pinned import Buffer, DeviceBuffer, flat
from keepstep.transfer.planner import Stripe, plan_stripes
from keepstep.transfer.protocol import (
    CHUNK,
    CHUNK_BYTES,
    MAX_REFUSAL_BYTES,
    REFUSED_PIECE,
    REQUEST,
    STILL_OFFERED,
    greeting,
    read_into,
    readable,
    recv_json,
    send_json,
    set_stall_timeout,
    shut_down,
)
from keepstep.transfer.stripes import StripeQueue
from keepstep.wire.address import parse_address
from keepstep.wire.framing import recv_frame

CONNECT_TIMEOUT_S = 5.0
STALL_TIMEOUT_S = 5.0  # a source is dropped if it leaves a request unanswered for this long
WINDOW_BYTES = 4 << 20  # outstanding bytes per source, to hide the round-trip time
WINDOW_CHUNKS = 64
UNCONFIRMED_CHUNKS = 32  # chunks read from a same-host source between checks that its offer is still valid
_CANCEL_CHECK_S = 0.05  # how often a wait for the manifest checks for cancellation
_POLL_INTERVAL_S = 0.005  # a thread cannot wait for an Event and a Condition at once
_WAIT_SHARE = (
    0.9  # share of the remaining time that a source waits for an offer, so that its rejection is in time
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Received:
    """Statistics of a completed transfer.

    `sources` are the addresses that delivered data. `replanned` counts stripes reassigned from failed
    sources.
    """

    bytes: int
    seconds: float
    sources: tuple[str, ...]
    replanned: int


def fetch_manifest(
    address: str,
    token: str,
    key: str,
    deadline_s: float,
    *,
    after: int = -1,
    tls: ssl.SSLContext | None = None,
    cancelled: threading.Event | None = None,
) -> Manifest:
    """Return the manifest that the source offers under `key`, waiting up to `deadline_s` for the offer.

    Only state of a step later than `after` is accepted.

    Raises:
        TransferError: With the source's address and the reason.
        TransferCancelledError: Soon after `cancelled` is set.
    """
    until = time.monotonic() + deadline_s
    try:
        with _connect(address, token, min(deadline_s, CONNECT_TIMEOUT_S), tls) as sock:
            left = max(until - time.monotonic(), 0.001)
            send_json(sock, {"op": "manifest", "key": key, "wait_s": _WAIT_SHARE * left, "after": after})
            while cancelled is not None and not readable(sock, _CANCEL_CHECK_S) and time.monotonic() < until:
                if cancelled.is_set():
                    raise TransferCancelledError(f"the transfer of {key!r} was cancelled")
            sock.settimeout(max(until - time.monotonic(), 0.001))
            payload = recv_frame(sock)
            if payload is None:
                raise WireError("closed the connection without an answer")
            if payload.startswith(b'{"refused"'):
                raise WireError(_rejection_reason(json.loads(payload)))
            return Manifest.from_json(payload)
    except (OSError, WireError, ValueError) as error:
        raise TransferError(
            f"cannot fetch the manifest of {key!r} from {address}: {_reason(error)}"
        ) from None


def notify_source(
    address: str, token: str, key: str, held: int | None, *, tls: ssl.SSLContext | None = None
) -> None:
    """Tell a source which step of its `key` offer this target holds. `held` is None if none arrived in time.

    Raises TransferError with the source's address and the reason.
    """
    try:
        with _connect(address, token, CONNECT_TIMEOUT_S, tls) as sock:
            send_json(sock, {"op": "note", "key": key, "wait_s": 0.0, "held": held})
            sock.settimeout(CONNECT_TIMEOUT_S)
            reply = recv_json(sock)
            if reply is None or reply.get("ready") is not True:
                raise WireError("closed the connection" if reply is None else _rejection_reason(reply))
    except (OSError, WireError, ValueError) as error:
        raise TransferError(f"cannot notify {address} about {key!r}: {_reason(error)}") from None


def receive(
    sources: Sequence[str],
    token: str,
    key: str,
    manifest: Manifest,
    buffers: Sequence[Buffer],
    deadline_s: float,
    cancelled: threading.Event,
    *,
    stall_s: float = STALL_TIMEOUT_S,
    tls: ssl.SSLContext | None = None,
    on_chunk: Callable[[], None] = lambda: None,
    sockets_only: bool = False,
    skip: Collection[int] = (),
) -> Received:
    """Fill `buffers`, one per tensor of the manifest, from all sources in parallel.

    All data is verified on return. No thread writes to the buffers after this returns or raises.

    Args:
        on_chunk: Called on a transfer thread after each chunk is in place.
        sockets_only: Do not read the memory of same-host sources directly.
        skip: Indices of buffers that are already filled.

    Raises:
        TransferError: With each source's failure. The buffers' contents are then undefined.
        TransferCancelledError: As soon as `cancelled` is set.
        ValueError: If the buffers do not match the manifest.
    """
    begin = time.monotonic()
    views = _validate_buffers(buffers, manifest)
    numbers = range(len(set(sources)))
    addresses = list(dict.fromkeys(sources))
    if not addresses:
        raise TransferError(f"no source for {key!r}")
    sizes = [0 if index in skip else view.nbytes for index, view in enumerate(views)]
    stripes = StripeQueue(plan_stripes(sizes, list(numbers), CHUNK_BYTES), list(numbers), on_chunk)
    stop_at = begin + deadline_s
    request: dict[str, Any] = {"op": "stream", "key": key, "identity": manifest.identity()}
    if not sockets_only and all(isinstance(view, memoryview) for view in views):
        request["near"] = same_host.target_identity()
    streams = [
        _Stream(number, addresses[number], token, request, views, stripes, stop_at, stall_s, tls)
        for number in numbers
    ]
    try:
        for stream in streams:
            stream.start()
        while not stripes.wait(_POLL_INTERVAL_S):
            if cancelled.is_set():
                raise TransferCancelledError(f"the transfer of {key!r} was cancelled")
            if time.monotonic() >= stop_at:
                stripes.stop()
    finally:
        stripes.stop()
        for stream in streams:
            stream.shut_down()
        for stream in streams:
            if stream.connected:  # a stream that is still connecting will exit without writing
                stream.join()
    if not stripes.complete:
        reasons = {addresses[number]: reason for number, reason in stripes.failures.items()}
        late = [address for address in addresses if address not in reasons]
        reasons |= dict.fromkeys(late, f"not finished within {deadline_s:.1f} s")
        raise TransferError(
            f"the transfer of {key!r} failed: " + "; ".join(f"{who}: {why}" for who, why in reasons.items())
        )
    return Received(
        bytes=sum(stripes.received_bytes.values()),
        seconds=time.monotonic() - begin,
        sources=tuple(addresses[number] for number, count in stripes.received_bytes.items() if count),
        replanned=stripes.replanned,
    )


class _Stream(threading.Thread):
    """Receives from one source: pipelines requests, reads chunks into place and verifies them."""

    def __init__(
        self,
        number: int,
        address: str,
        token: str,
        request: dict[str, Any],
        views: Sequence[Buffer],
        stripes: StripeQueue,
        stop_at: float,
        stall_s: float,
        tls: ssl.SSLContext | None,
    ) -> None:
        super().__init__(name=f"keepstep-transfer-in-{number}", daemon=True)
        self._number = number
        self._address = address
        self._token = token
        self._request = request
        self._views = views
        self._stripes = stripes
        self._stop_at = stop_at
        self._stall_s = stall_s
        self._tls = tls
        self._sock: socket.socket | None = None

    def run(self) -> None:
        try:
            left = self._stop_at - time.monotonic()
            timeout_s = max(min(left, CONNECT_TIMEOUT_S), 0.001)
            with _connect(self._address, self._token, timeout_s, self._tls) as sock:
                self._sock = sock
                if self._stripes.over:  # ended while connecting, before the socket could be shut down
                    return
                memory = self._open(sock)
                set_stall_timeout(sock, self._stall_s)
                if memory is None or not self._read_direct(sock, **memory):
                    self._copy(sock)
        except Exception as error:  # on any error, the other sources must take over
            self._stripes.drop_source(self._number, _reason(error))

    @property
    def connected(self) -> bool:
        """Whether the stream has connected, and so may be writing to the buffers."""
        return self._sock is not None

    def shut_down(self) -> None:
        """Shut down the socket, which interrupts a blocked read."""
        sock = self._sock
        if sock is not None:
            shut_down(sock)

    def _open(self, sock: socket.socket) -> dict[str, Any] | None:
        """Request the state. Return its memory addresses if the source is on the same host."""
        left = max(self._stop_at - time.monotonic(), 0.001)
        send_json(sock, {**self._request, "wait_s": _WAIT_SHARE * left})
        sock.settimeout(left)
        reply = recv_json(sock)
        if reply is None:
            raise ConnectionResetError("closed the connection")
        if not reply.get("ready"):
            raise WireError(_rejection_reason(reply))
        return reply.get("memory")

    def _read_direct(self, sock: socket.socket, pid: int, at: list[int]) -> bool:
        """Read the source's memory directly. Return False, having read nothing, if the kernel forbids it."""
        read: list[Stripe] = []
        count = 0
        while (stripe := self._stripes.take(self._number, wait=not read)) is not None or read:
            if stripe is not None:
                view = self._views[stripe.piece]
                assert isinstance(view, memoryview)
                data = view[stripe.offset : stripe.offset + stripe.length]
                try:
                    same_host.read(pid, at[stripe.piece] + stripe.offset, data)
                except OSError as error:
                    if count or read or error.errno not in same_host.FORBIDDEN_ERRNOS:
                        raise
                    self._stripes.put_back(self._number, stripe)
                    return False
                read.append(stripe)
            if stripe is None or len(read) == UNCONFIRMED_CHUNKS:
                count += len(read)
                self._confirm(sock, count)
                for one in read:
                    self._stripes.mark_received(self._number, one)
                read.clear()
        return True

    def _confirm(self, sock: socket.socket, count: int) -> None:
        """Check that the source has not withdrawn its offer, which would invalidate the data read so far."""
        header = CHUNK.pack(STILL_OFFERED, count, 0, 0)
        sock.sendall(REQUEST.pack(STILL_OFFERED, count, 0))
        reply = memoryview(bytearray(CHUNK.size))
        read_into(sock, reply)
        if reply != header:
            raise WireError("did not confirm that its offer is still valid")

    def _copy(self, sock: socket.socket) -> None:
        asked: deque[Stripe] = deque()
        in_flight = 0
        header = memoryview(bytearray(CHUNK.size))
        while True:
            requests = b""
            while in_flight < WINDOW_BYTES and len(asked) < WINDOW_CHUNKS:
                stripe = self._stripes.take(self._number, wait=not asked)
                if stripe is None:
                    break
                asked.append(stripe)
                in_flight += stripe.length
                requests += REQUEST.pack(stripe.piece, stripe.offset, stripe.length)
            if requests:
                sock.sendall(requests)
            if not asked:
                return
            stripe = asked.popleft()
            in_flight -= stripe.length
            self._read(sock, stripe, header)

    def _read(self, sock: socket.socket, stripe: Stripe, header: memoryview) -> None:
        read_into(sock, header)
        piece, offset, length, expected = CHUNK.unpack(header)
        if piece == REFUSED_PIECE and length <= MAX_REFUSAL_BYTES:
            text = bytearray(length)
            read_into(sock, memoryview(text))
            raise WireError(text.decode(errors="replace"))
        if (piece, offset, length) != (stripe.piece, stripe.offset, stripe.length):
            raise WireError(f"sent an unrequested chunk: piece {piece}, offset {offset}, {length} bytes")
        view = self._views[piece]
        data = (
            view[offset : offset + length] if isinstance(view, memoryview) else memoryview(bytearray(length))
        )
        read_into(sock, data)
        if checksum(data) == expected:
            if isinstance(view, DeviceBuffer):
                view.write(offset, data)
            self._stripes.mark_received(self._number, stripe)
        elif not self._stripes.mark_corrupt(self._number, stripe):
            raise WireError("several chunks had a wrong checksum")


def _connect(address: str, token: str, timeout_s: float, tls: ssl.SSLContext | None) -> socket.socket:
    sock = socket.create_connection(parse_address(address), timeout=timeout_s)
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            sock = tls.wrap_socket(sock)
        sock.sendall(greeting(token))
    except BaseException:
        sock.close()
        raise
    return sock


def _validate_buffers(buffers: Sequence[Buffer], manifest: Manifest) -> list[Buffer]:
    if len(buffers) != len(manifest.tensors):
        raise ValueError(f"{len(buffers)} buffers for the manifest's {len(manifest.tensors)} tensors")
    for buffer, spec in zip(buffers, manifest.tensors, strict=True):
        if buffer.nbytes != spec.bytes:
            raise ValueError(f"{spec.name}: {buffer.nbytes} bytes here, {spec.bytes} bytes at the source")
        if buffer.readonly and buffer.nbytes:
            raise ValueError(f"{spec.name}: the buffer is read-only")
    return [flat(buffer) for buffer in buffers]


def _rejection_reason(reply: dict[str, Any]) -> str:
    return str(reply.get("refused", "sent an invalid reply"))[:MAX_REFUSAL_BYTES]


def _reason(error: BaseException) -> str:
    if isinstance(error, (TimeoutError, BlockingIOError)):
        return "timed out"
    if isinstance(error, (ConnectionResetError, BrokenPipeError)):
        return "closed the connection"
    return str(error) or type(error).__name__
