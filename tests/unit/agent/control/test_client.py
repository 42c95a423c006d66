"""Counting unacknowledged bytes, which pauses the heartbeats of an agent that can send but not receive."""

import asyncio
import contextlib
import socket

from keepstep.agent.control.client import _descriptor, unacknowledged
from tests.support.waiting import wait_until


def test_unacknowledged_counts_bytes_the_peer_has_not_accepted() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        with socket.create_connection(listener.getsockname()) as sender:
            receiver, _ = listener.accept()
            with receiver:
                sender.sendall(b"a word")
                wait_until(lambda: not unacknowledged(sender.fileno()), 5)
                sender.setblocking(False)
                with contextlib.suppress(BlockingIOError):
                    while True:
                        sender.send(bytes(1 << 20))
                assert unacknowledged(sender.fileno()) > 0
        assert unacknowledged(sender.fileno()) == 0, "a closed socket has none"


def test_transport_without_a_socket_has_no_unacknowledged_bytes() -> None:
    """That is what a TLS transport looks like after it has closed."""
    assert unacknowledged(_descriptor(asyncio.BaseTransport())) == 0
