"""Tests for sources that die, stall or withdraw their offer."""

from __future__ import annotations

import signal
import socket
import threading
import time

import pytest

from keepstep.wire.transport.listener import ThreadedListener
from keepstep.worker.transfer import (
    TransferCancelledError,
    TransferError,
    client,
    fetch_manifest,
)
from keepstep.worker.transfer.protocol import REQUEST
from tests.unit.worker.transfer.helpers import (
    KEY,
    SIZES,
    TOKEN,
    copy,
    fake_source,
    matches_source,
    offer,
    proxy,
    serving,
    source_process,
    stay_silent,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(60), pytest.mark.usefixtures("prefork")]


def test_live_source_takes_over_from_one_killed_mid_transfer() -> None:
    with source_process(chunks_until_death=2) as (address, process), serving(key="another") as server:

        def offer_then() -> None:  # otherwise it could finish before the other source's third chunk
            assert process.wait(10) == -signal.SIGKILL
            offer(server)

        late = threading.Thread(target=offer_then)
        late.start()
        received, state = copy([address, server.address])
        late.join()
        assert process.wait(10) == -signal.SIGKILL
    assert matches_source(state)
    assert received.bytes == sum(SIZES) and received.replanned >= 1 and server.address in received.sources


def test_error_names_the_last_source_if_it_is_killed() -> None:
    with source_process(chunks_until_death=2) as (address, process):
        with pytest.raises(TransferError, match=rf"{address}: closed the connection"):
            copy([address])
        assert process.wait(10) == -signal.SIGKILL


def test_error_names_an_unreachable_source() -> None:
    gone = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{gone.getsockname()[1]}"
    gone.close()
    with pytest.raises(TransferError, match=rf"{address}: .*refused"):
        copy([address])
    with pytest.raises(TransferError, match=rf"{address}: .*refused"):
        fetch_manifest(address, TOKEN, KEY, 2.0)
    with serving() as server:
        assert matches_source(copy([address, server.address])[1])
    with pytest.raises(TransferError, match="not an address"):
        copy(["nonsense"])
    with pytest.raises(TransferError, match="no source"):
        copy([])


def test_manifest_wait_on_a_stalled_source_can_be_cancelled() -> None:
    asked, cancelled = threading.Event(), threading.Event()
    with fake_source(lambda peer: (asked.set(), stay_silent(peer))) as address:
        threading.Thread(target=lambda: (asked.wait(10), cancelled.set())).start()
        with pytest.raises(TransferCancelledError, match="was cancelled"):
            fetch_manifest(address, TOKEN, KEY, 600.0, cancelled=cancelled)
        assert asked.is_set()


def test_wait_for_the_handshake_of_a_frozen_source_can_be_cancelled() -> None:
    cancelled = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as frozen:  # the kernel accepts, but nothing answers
        address = f"127.0.0.1:{frozen.getsockname()[1]}"
        threading.Timer(0.1, cancelled.set).start()
        with pytest.raises(TransferCancelledError):
            copy([address], deadline_s=600.0, cancelled=cancelled)
        with pytest.raises(TransferCancelledError):
            fetch_manifest(address, TOKEN, KEY, 600.0, cancelled=cancelled)


def test_busy_source_has_until_the_deadline_for_its_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    authenticate = ThreadedListener._authenticate
    monkeypatch.setattr(client, "CONNECT_TIMEOUT_S", 0.05)
    monkeypatch.setattr(
        ThreadedListener, "_authenticate", lambda *args: time.sleep(0.15) or authenticate(*args)
    )
    with serving() as server:
        assert fetch_manifest(server.address, TOKEN, KEY, 20.0).step == 7
        assert matches_source(copy([server.address])[1])


def test_stripes_of_a_stalled_source_are_reassigned() -> None:
    asked = threading.Event()
    silent = fake_source(lambda peer: (peer.recv(REQUEST.size), asked.set(), stay_silent(peer)))
    with silent as address, serving(key="another") as server:

        def offer_then() -> None:
            assert asked.wait(10)
            offer(server)

        thread = threading.Thread(target=offer_then)
        thread.start()
        received, state = copy([address, server.address], stall_s=0.3)
        assert matches_source(state) and received.sources == (server.address,)
        assert received.replanned >= 1
        with pytest.raises(TransferError, match=rf"{address}: timed out"):
            copy([address], stall_s=0.3)
        thread.join()


def test_withdrawing_the_offer_fails_the_transfer() -> None:
    with serving() as server:
        under_way = threading.Event()

        def crawl(data: bytearray) -> None:
            if len(data) > 10_000:
                under_way.set()
                time.sleep(0.05)

        outcome: list[str] = []
        with proxy(server.address, crawl) as address:

            def run() -> None:
                try:
                    copy([address])
                except TransferError as error:
                    outcome.append(str(error))

            thread = threading.Thread(target=run)
            thread.start()
            assert under_way.wait(10)
            server.withdraw(KEY)
            thread.join(20)
        assert len(outcome) == 1 and "closed the connection" in outcome[0]
        server.withdraw(KEY)
        with pytest.raises(TransferError, match="was not offered within"):
            fetch_manifest(server.address, TOKEN, KEY, 2.0)
