"""Tests for corrupted data, wrong tokens and malformed messages."""

from __future__ import annotations

import contextlib
import json
import random
import socket
import struct
import threading
from collections.abc import Callable

import pytest

from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, PeerHello, PeerWelcome
from keepstep.wire.transport.address import parse_address
from keepstep.wire.transport.framing import frame, recv_exactly, recv_frame, send_frame
from keepstep.wire.transport.handshake import BANNER_BYTES, CallerHandshake
from keepstep.worker.tensors.buffers import view
from keepstep.worker.transfer import (
    TransferError,
    fetch_manifest,
    receive,
)
from keepstep.worker.transfer.protocol import CHUNK, CHUNK_BYTES, REQUEST
from tests.support.waiting import wait_until
from tests.unit.worker.transfer.helpers import (
    KEY,
    SIZES,
    TOKEN,
    connect,
    copy,
    fake_source,
    make_state,
    manifest_of,
    matches_source,
    proxy,
    serving,
)

pytestmark = pytest.mark.timeout(60)


def flip(times: int) -> Callable[[bytearray], None]:
    """Return a function that flips one bit in each of `times` large blocks, far from any header."""
    left = [times]

    def corrupt(data: bytearray) -> None:
        if left[0] and len(data) > 50_000:
            left[0] -= 1
            data[len(data) // 2] ^= 16

    return corrupt


def test_corrupted_chunk_is_requested_again() -> None:
    with serving() as server, proxy(server.address, flip(1)) as address:
        received, state = copy([address])
        assert matches_source(state) and received.bytes == sum(SIZES)


@pytest.mark.slow
def test_source_that_always_corrupts_is_dropped() -> None:
    with serving() as server, proxy(server.address, flip(1000)) as address:
        with pytest.raises(TransferError, match=rf"{address}: several chunks had a wrong checksum"):
            copy([address])
        assert matches_source(copy([address, server.address])[1])


def test_wrong_token_is_rejected_before_parsing() -> None:
    with serving() as server:
        for attempt in (
            lambda: copy([server.address], token="guess"),
            lambda: fetch_manifest(server.address, "guess", KEY, 2.0),
        ):
            with pytest.raises(TransferError, match="does it have this job's token"):
                attempt()
        host, _, port = server.address.rpartition(":")
        with socket.create_connection((host, int(port)), timeout=10) as sock:
            assert recv_exactly(sock, BANNER_BYTES)
            sock.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\n\r\n")
            assert sock.recv(200) == b""


def greet(sock: socket.socket, to: str) -> CallerHandshake:
    hello = PeerHello(version=PROTOCOL_VERSION, node="", to=to, role="transfer")
    handshake = CallerHandshake(TOKEN, recv_exactly(sock, BANNER_BYTES) or b"", hello)
    send_frame(sock, handshake.greeting)
    return handshake


def test_recorded_handshake_is_rejected() -> None:
    request = frame(json.dumps({"op": "note", "key": KEY, "wait_s": 0, "held": 7}).encode())
    notes: list[int | None] = []
    with serving(on_note=lambda key, held: notes.append(held)) as server:
        with socket.create_connection(parse_address(server.address), timeout=10) as sock:
            recorded = greet(sock, server.address)
            assert isinstance(recorded.verify(recv_frame(sock)), PeerWelcome)
            sock.sendall(request)
            assert recv_frame(sock) == b'{"ready": true}'
        with socket.create_connection(parse_address(server.address), timeout=10) as sock:
            assert recv_exactly(sock, BANNER_BYTES)
            sock.sendall(frame(recorded.greeting) + request)
            assert sock.recv(200) == b""
    assert notes == [7]


def test_handshake_for_another_address_is_rejected() -> None:
    with serving() as server, socket.create_connection(parse_address(server.address), timeout=10) as sock:
        reply = greet(sock, "127.0.0.9:999").verify(recv_frame(sock))
        assert isinstance(reply, Fenced) and "relayed" in reply.reason
        assert sock.recv(200) == b""


@pytest.mark.slow
def test_wrong_key_or_state_is_rejected_with_the_reason() -> None:
    with serving() as server:
        with pytest.raises(TransferError, match="'other' was not offered within"):
            copy([server.address], key="other", deadline_s=2.0)
        with pytest.raises(TransferError, match="'other' was not offered within"):
            fetch_manifest(server.address, TOKEN, "other", 2.0)
        state = [tensor[:-1] if index == 3 else tensor for index, tensor in enumerate(make_state())]
        views = [view(tensor) for tensor in state]
        with pytest.raises(TransferError, match="has a different state"):
            receive([server.address], TOKEN, KEY, manifest_of(state), views, 5.0, threading.Event())
        with pytest.raises(ValueError, match="t3: "):
            receive([server.address], TOKEN, KEY, manifest_of(make_state()), views, 5.0, threading.Event())


@pytest.mark.parametrize("length", [0, 1, CHUNK_BYTES + 1, 2**32 - 1])
def test_chunk_of_unrequested_size_is_rejected(length: int) -> None:
    with (
        fake_source(lambda peer: peer.sendall(CHUNK.pack(0, 0, length, 0) + bytes(100))) as address,
        pytest.raises(TransferError, match="sent an unrequested chunk"),
    ):
        copy([address])


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (struct.pack(">I", 2**32 - 1), "announces 4294967295 bytes"),
        (struct.pack(">I", 3) + b"xyz", "malformed"),
        (struct.pack(">I", 14) + b'{"refused": 1}', ": 1"),
        (b"", "without an answer"),
        (b"\x00", "middle of a message"),
    ],
)
def test_invalid_manifest_reply_is_rejected(answer: bytes, reason: str) -> None:
    with (
        fake_source(lambda peer: peer.sendall(answer)) as address,
        pytest.raises(TransferError, match=reason),
    ):
        fetch_manifest(address, TOKEN, KEY, 2.0)


@pytest.mark.slow
def test_out_of_range_request_is_rejected() -> None:
    for piece, offset, length in ((99, 0, 1), (0, 0, 4), (0, 3, 1), (3, 2**64 - 1, 2), (1, 0, 2**32 - 1)):
        with serving() as server, connect(server.address) as sock:
            question = json.dumps(
                {
                    "op": "stream",
                    "key": KEY,
                    "wait_s": 1,
                    "identity": manifest_of(make_state()).identity(),
                }
            ).encode()
            sock.sendall(frame(question))
            assert sock.recv(19, socket.MSG_WAITALL)[4:] == b'{"ready": true}'
            sock.sendall(REQUEST.pack(piece, offset, length))
            head = CHUNK.unpack(sock.recv(CHUNK.size, socket.MSG_WAITALL))
            assert head[0] == 0xFFFFFFFF and b"out of range" in sock.recv(head[2], socket.MSG_WAITALL)
            assert sock.recv(1) == b""


@pytest.mark.parametrize("wait_s", ["NaN", "-Infinity"])
def test_non_finite_wait_closes_the_connection(wait_s: str) -> None:
    """A wait of NaN seconds would spin forever and compete with training for the GIL."""
    with serving() as server:
        with connect(server.address) as sock:
            question = f'{{"op": "manifest", "key": "never", "wait_s": {wait_s}}}'.encode()
            sock.sendall(frame(question))
            assert sock.recv(200) == b""
        assert not server.awaited("never")


def test_server_survives_random_input() -> None:
    rng = random.Random(0)
    with serving() as server:
        for round_number in range(30):
            if round_number % 2:
                sock = connect(server.address)
            else:
                sock = socket.create_connection(parse_address(server.address), timeout=10)
            with sock, contextlib.suppress(OSError):
                sock.sendall(rng.randbytes(rng.randrange(200)))
        assert matches_source(copy([server.address])[1])


def test_connection_limit_is_enforced_until_a_client_disconnects() -> None:
    with serving(max_connections=2) as server:
        host, _, port = server.address.rpartition(":")
        holders = [socket.create_connection((host, int(port)), timeout=10) for _ in range(2)]
        with pytest.raises(TransferError):
            fetch_manifest(server.address, TOKEN, KEY, 2.0)
        for holder in holders:
            holder.close()
        manifest = wait_until(
            lambda: fetch_manifest(server.address, TOKEN, KEY, 2.0), 10, ignoring=(TransferError,)
        )
        assert manifest.step == 7
