"""The target side of a transfer: fetch a manifest, and receive state from all sources in parallel."""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep import clock
from keepstep.errors import ProtectionError, WireError
from keepstep.wire.messages import PROTOCOL_VERSION, PeerHello
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.wire.transport.dial import dial
from keepstep.wire.transport.framing import recv_frame
from keepstep.worker.tensors.checksum import checksum
from keepstep.worker.transfer.errors import TransferCancelledError, TransferError
from keepstep.worker.transfer.manifest import TransferManifest
from keepstep.worker.transfer.pinned import Buffer, DeviceBuffer, flat
from keepstep.worker.transfer.planner import Stripe, plan_stripes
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
from keepstep.worker.transfer.stripes import StripeQueue

CONNECT_TIMEOUT_S = 5.0
STALL_TIMEOUT_S = 5.0  # a source is dropped if it leaves a request unanswered for this long
WINDOW_BYTES = 4 << 20  # outstanding bytes per source, to hide the round-trip time
WINDOW_CHUNKS = 64
_CANCEL_CHECK_S = 0.05  # how often a wait for the manifest checks for cancellation
_POLL_INTERVAL_S = 0.005  # a thread cannot wait for an Event and a Condition at once
# The share of the remaining time that a source waits for an offer, so that its rejection is in time.
_WAIT_SHARE = 0.9
_FAILURES = (OSError, ProtectionError, WireError, ValueError)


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
) -> TransferManifest:
    """Return the manifest that the source offers under `key`, waiting up to `deadline_s` for the offer.

    Only state of a step later than `after` is accepted.

    Raises:
        TransferError: With the source's address and the reason.
        TransferCancelledError: Soon after `cancelled` is set.
    """
    source = _SourceConnection(address, token, tls, clock.running_s() + deadline_s, cancelled)
    try:
        with contextlib.closing(source):
            return TransferManifest.from_json(source.request({"op": "manifest", "key": key, "after": after}))
    except TransferCancelledError:
        raise
    except _FAILURES as error:
        raise TransferError(
            f"cannot fetch the manifest of {key!r} from {address}: {_reason(error)}"
        ) from None


def notify_source(
    address: str, token: str, key: str, held: int | None, *, tls: ssl.SSLContext | None = None
) -> None:
    """Tell a source which step of its `key` offer this target holds. `held` is None if none arrived in time.

    Raises TransferError with the source's address and the reason.
    """
    source = _SourceConnection(address, token, tls, clock.running_s() + CONNECT_TIMEOUT_S)
    try:
        with contextlib.closing(source):
            _expect_ready(source.request({"op": "note", "key": key, "held": held}))
    except _FAILURES as error:
        raise TransferError(f"cannot notify {address} about {key!r}: {_reason(error)}") from None


def receive(
    sources: Sequence[str],
    token: str,
    key: str,
    manifest: TransferManifest,
    buffers: Sequence[Buffer],
    deadline_s: float,
    cancelled: threading.Event,
    *,
    stall_s: float = STALL_TIMEOUT_S,
    tls: ssl.SSLContext | None = None,
    on_chunk: Callable[[], None] = lambda: None,
    skip: Collection[int] = (),
    by_name: bool = False,
) -> Received:
    """Fill `buffers`, one per tensor of the manifest, from all sources in parallel.

    All data is verified on return. No thread writes to the buffers after this returns or raises.

    Args:
        on_chunk: Called on a transfer thread after each chunk is in place.
        skip: Indices of buffers that are already filled.
        by_name: Accept any offer under `key` that has tensors of these names and sizes. The caller must then
            check that the sources' contents are the ones that it wants.

    Raises:
        TransferError: With each source's failure. The buffers' contents are then undefined.
        TransferCancelledError: As soon as `cancelled` is set.
        ValueError: If the buffers do not match the manifest.
    """
    begin = clock.running_s()
    views = _validate_buffers(buffers, manifest)
    numbers = range(len(set(sources)))
    addresses = list(dict.fromkeys(sources))
    if not addresses:
        raise TransferError(f"no source for {key!r}")
    sizes = [0 if index in skip else view.nbytes for index, view in enumerate(views)]
    stripes = StripeQueue(plan_stripes(sizes, list(numbers), CHUNK_BYTES), list(numbers), on_chunk)
    stop_at = begin + deadline_s
    request: dict[str, Any] = {"op": "stream", "key": key, "identity": manifest.identity()}
    if by_name:
        request["sizes"] = {spec.name: spec.bytes for spec in manifest.tensors}
    connections = [_SourceConnection(address, token, tls, stop_at) for address in addresses]
    streams = [_Stream(number, connections[number], request, views, stripes, stall_s) for number in numbers]
    try:
        for stream in streams:
            stream.start()
        while not stripes.wait(_POLL_INTERVAL_S):
            if cancelled.is_set():
                raise TransferCancelledError(f"the transfer of {key!r} was cancelled")
            if clock.running_s() >= stop_at:
                stripes.stop()
    finally:
        stripes.stop()
        for connection in connections:
            connection.abort()
        for connection, stream in zip(connections, streams, strict=True):
            if connection.connected:  # a stream that is still connecting will exit without writing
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
        seconds=clock.running_s() - begin,
        sources=tuple(addresses[number] for number, count in stripes.received_bytes.items() if count),
        replanned=stripes.replanned,
    )


class _SourceConnection(BulkConnection):
    """A connection to one source, whose reply is due at `until_s`. `abort` and `cancelled` end the wait."""

    def __init__(
        self,
        address: str,
        token: str,
        tls: ssl.SSLContext | None,
        until_s: float,
        cancelled: threading.Event | None = None,
    ) -> None:
        super().__init__()
        self.connected = False  # from then on, `abort` is certain to wake the owning thread
        self._hello = PeerHello(version=PROTOCOL_VERSION, node="", to=address, role="transfer")
        self._token, self._tls, self._until_s, self._cancelled = token, tls, until_s, cancelled

    def request(self, request: dict[str, Any]) -> bytes:
        """Connect, send the request and return the reply. Raises one of _FAILURES, also for a rejection."""

        # A busy source may take until the deadline to answer, in the handshake too.
        def wait(sock: socket.socket) -> None:
            self.connected = True
            self.attach(sock)  # raises if the connection was aborted while it connected
            cancelled = self._cancelled
            while cancelled and not readable(sock, _CANCEL_CHECK_S) and clock.running_s() < self._until_s:
                if cancelled.is_set():
                    raise TransferCancelledError(f"the transfer of {request['key']!r} was cancelled")
            sock.settimeout(self._left_s())

        timeout_s = min(self._left_s(), CONNECT_TIMEOUT_S)
        sock = dial(self._hello, self._token, self._tls, self.attach, timeout_s, wait)
        send_json(sock, {**request, "wait_s": _WAIT_SHARE * self._left_s()})
        wait(sock)
        if (reply := recv_frame(sock)) is None:
            raise WireError("closed the connection without an answer")
        if reply.startswith(b'{"refused"'):
            raise WireError(str(parse_json(reply)["refused"])[:MAX_REFUSAL_BYTES])
        return reply

    def _left_s(self) -> float:
        return max(self._until_s - clock.running_s(), 0.001)


class _Stream(threading.Thread):
    """Receives from one source: pipelines requests, reads chunks into place and verifies them."""

    def __init__(
        self,
        number: int,
        source: _SourceConnection,
        request: dict[str, Any],
        views: Sequence[Buffer],
        stripes: StripeQueue,
        stall_s: float,
    ) -> None:
        super().__init__(name=f"keepstep-transfer-in-{number}", daemon=True)
        self._number = number
        self._source = source
        self._request = request
        self._views = views
        self._stripes = stripes
        self._stall_s = stall_s

    def run(self) -> None:
        try:
            with contextlib.closing(self._source):
                _expect_ready(self._source.request(self._request))
                self._source.set_timeout(self._stall_s)
                self._copy()
        except Exception as error:  # on any error, the other sources must take over
            self._stripes.drop_source(self._number, _reason(error))

    def _copy(self) -> None:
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
                self._source.send(requests)
            if not asked:
                return
            stripe = asked.popleft()
            in_flight -= stripe.length
            self._read(stripe, header)

    def _read(self, stripe: Stripe, header: memoryview) -> None:
        self._source.receive_into(header)
        piece, offset, length, expected = CHUNK.unpack(header)
        if piece == REFUSED_PIECE and length <= MAX_REFUSAL_BYTES:
            text = bytearray(length)
            self._source.receive_into(memoryview(text))
            raise WireError(text.decode(errors="replace"))
        if (piece, offset, length) != (stripe.piece, stripe.offset, stripe.length):
            raise WireError(f"sent an unrequested chunk: piece {piece}, offset {offset}, {length} bytes")
        view = self._views[piece]
        data = (
            view[offset : offset + length] if isinstance(view, memoryview) else memoryview(bytearray(length))
        )
        self._source.receive_into(data)
        if checksum(data) == expected:
            if isinstance(view, DeviceBuffer):
                view.write(offset, data)
            self._stripes.mark_received(self._number, stripe)
        elif not self._stripes.mark_corrupt(self._number, stripe):
            raise WireError("several chunks had a wrong checksum")


def _validate_buffers(buffers: Sequence[Buffer], manifest: TransferManifest) -> list[Buffer]:
    if len(buffers) != len(manifest.tensors):
        raise ValueError(f"{len(buffers)} buffers for the manifest's {len(manifest.tensors)} tensors")
    for buffer, spec in zip(buffers, manifest.tensors, strict=True):
        if buffer.nbytes != spec.bytes:
            raise ValueError(f"{spec.name}: {buffer.nbytes} bytes here, {spec.bytes} bytes at the source")
        if buffer.readonly and buffer.nbytes:
            raise ValueError(f"{spec.name}: the buffer is read-only")
    return [flat(buffer) for buffer in buffers]


def _expect_ready(payload: bytes) -> None:
    if parse_json(payload).get("ready") is not True:
        raise WireError("sent an invalid reply")


def _reason(error: BaseException) -> str:
    if isinstance(error, (TimeoutError, BlockingIOError)):
        return "timed out"
    if isinstance(error, (ConnectionResetError, BrokenPipeError)):
        return "closed the connection"
    return str(error) or type(error).__name__
