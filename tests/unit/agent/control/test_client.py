"""How long an agent runs without a controller, and the count of unacknowledged bytes that pauses its heartbeats."""

import asyncio
import contextlib
import socket
from unittest.mock import Mock

import pytest

from keepstep.agent.control import client
from keepstep.agent.control.client import _descriptor, unacknowledged
from keepstep.errors import ProtectionError
from keepstep.system.event_loop import DaemonLoop
from tests.support.pauses import pausable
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


@pytest.mark.parametrize(("users_limit_s", "fails_at_s"), [(None, 5700), (1000, 1100), (9000, 9100)])
def test_steps_postpone_only_the_default_outage_limit(monkeypatch, users_limit_s, fails_at_s) -> None:
    clock = Mock(now_s=0, running_s=lambda: clock.now_s)
    monkeypatch.setattr(client, "clock", clock)
    monkeypatch.setattr(client, "WATCH_INTERVAL_S", 0)
    connection = client.ControllerConnection(
        "ws://127.0.0.1:1", Mock(), Mock(), Mock(), token="t", redactor=Mock()
    )
    connection.outage_limit_s = users_limit_s

    def train_for_5000_s() -> int:
        clock.now_s += 100
        return min(clock.now_s, 5000)

    with pytest.raises(ProtectionError, match=f"unreachable for {users_limit_s or 600} s"):
        asyncio.run(connection.fail_after_outage(600, train_for_5000_s))
    assert clock.now_s == fails_at_s


def test_suspension_is_no_outage(monkeypatch) -> None:
    pause = pausable(monkeypatch)
    connection = client.ControllerConnection(
        "ws://127.0.0.1:1", Mock(), Mock(), Mock(), token="t", redactor=Mock()
    )

    async def outage_after_pause_s() -> float:
        pause(3600)
        return connection.outage_s()

    with asyncio.Runner(loop_factory=DaemonLoop) as runner:
        assert runner.run(outage_after_pause_s()) < 3600
