"""The threaded listener's deadline, rejections and shutdown."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from keepstep.errors import ProtectionError
from keepstep.wire.messages import PROTOCOL_VERSION, PeerHello
from keepstep.wire.transport.address import parse_address
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.wire.transport.dial import dial
from keepstep.wire.transport.framing import frame, recv_exactly, recv_frame, send_frame
from keepstep.wire.transport.handshake import BANNER_BYTES
from keepstep.wire.transport.listener import ThreadedListener

TOKEN = "t" * 32


def echo(connection: BulkConnection, hello: PeerHello) -> None:
    while True:
        connection.send_frame(connection.receive_frame())


@contextlib.contextmanager
def listening(hello_timeout_s: float = 30.0, **options: Any) -> Iterator[ThreadedListener]:
    listener = ThreadedListener(
        "127.0.0.1",
        TOKEN,
        "mirror",
        echo,
        tls=None,
        hello_timeout_s=hello_timeout_s,
        max_connections=8,
        **options,
    )
    try:
        yield listener
    finally:
        listener.close(30.0)


def connect(listener: ThreadedListener, **fields: Any) -> socket.socket:
    hello = {"version": PROTOCOL_VERSION, "node": "x", "to": listener.address, "role": "mirror"} | fields
    return dial(PeerHello(**hello), TOKEN, None, lambda sock: None, 30.0)


def test_slow_greeting_is_dropped_at_one_overall_deadline() -> None:
    with listening(0.2) as listener, socket.create_connection(parse_address(listener.address), 30) as sock:
        assert recv_exactly(sock, BANNER_BYTES)
        sock.settimeout(0.02)
        for byte in frame(bytes(1000))[:-1]:  # never silent for as long as the deadline
            try:
                sock.sendall(bytes([byte]))
                assert sock.recv(1) == b""
                return
            except TimeoutError:
                continue
            except ConnectionError:
                return
        pytest.fail("the listener kept reading")


@pytest.mark.parametrize(
    ("fields", "reason"), [({"version": 1}, "uses protocol 1"), ({"role": "keep"}, "does not serve the role")]
)
def test_mismatched_hello_receives_the_reason(fields: dict[str, Any], reason: str) -> None:
    with listening() as listener, pytest.raises(ProtectionError, match=reason):
        connect(listener, **fields)


def test_only_rejected_callers_lose_their_connections() -> None:
    reasons: dict[int, str] = {}
    with (
        listening(rejection_reason=lambda hello: reasons.get(hello.worker)) as listener,
        connect(listener, worker=0) as fenced,
        connect(listener, worker=1) as member,
    ):
        reasons[0] = "worker 0 is fenced"
        listener.abort_rejected()
        assert recv_frame(fenced) is None
        send_frame(member, b"ping")
        assert recv_frame(member) == b"ping"
        with pytest.raises(ProtectionError, match="worker 0 is fenced"):
            connect(listener, worker=0)


def test_close_aborts_open_connections() -> None:
    with listening() as listener, connect(listener) as sock:
        listener.close(30.0)
        assert recv_frame(sock) is None
