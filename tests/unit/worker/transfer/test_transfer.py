"""Tests for transfers over real sockets, including cancellation and deadlines."""

from __future__ import annotations

import contextlib
import socket
import threading
import time

import pytest
import torch

from keepstep.worker.tensors.buffers import view
from keepstep.worker.transfer import (
    TensorSpec,
    TransferCancelledError,
    TransferError,
    TransferManifest,
    fetch_manifest,
    receive,
)
from tests.unit.worker.transfer.helpers import (
    KEY,
    SIZES,
    TOKEN,
    copy,
    fake_source,
    make_state,
    manifest_of,
    matches_source,
    proxy,
    serving,
    slowly,
    stay_silent,
)

pytestmark = pytest.mark.timeout(60)


@pytest.mark.slow
def test_transfer_from_one_source_is_complete() -> None:
    sent: list[int] = []
    with serving(on_chunk=sent.append) as server:
        assert fetch_manifest(server.address, TOKEN, KEY, 5.0) == manifest_of(make_state())
        received, state = copy([server.address])
    assert matches_source(state)
    assert received.bytes == sum(SIZES) and received.sources == (server.address,) and received.replanned == 0
    assert sent == list(range(len(sent))) and len(sent) > len(SIZES)


@pytest.mark.slow
def test_transfer_is_striped_across_sources() -> None:
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(serving()) for _ in range(3)]
        addresses = [stack.enter_context(proxy(server.address, slowly)) for server in servers]
        sent_by: set[str] = set()
        until = time.monotonic() + 30.0  # on a busy machine, a source may connect too late to get any work
        while sent_by != set(addresses):
            assert time.monotonic() < until
            received, state = copy(addresses)
            assert matches_source(state) and received.bytes == sum(SIZES)
            sent_by.update(received.sources)


def test_transfer_over_ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    with serving("::1") as server:
        assert server.address.startswith("[::1]:")
        assert fetch_manifest(server.address, TOKEN, KEY, 5.0).step == 7
        assert matches_source(copy([server.address])[1])


def test_server_listens_only_on_the_given_address() -> None:
    with serving("127.0.0.1") as server:
        port = int(server.address.rpartition(":")[2])
        with pytest.raises(OSError):
            socket.create_connection(("127.0.0.2", port), timeout=2.0)


@pytest.mark.slow
def test_manifest_and_stream_requests_wait_for_a_late_offer() -> None:
    with serving(key="another") as server:

        def offer_late() -> None:
            time.sleep(0.3)
            state = make_state()
            server.offer(KEY, manifest_of(state), [view(tensor) for tensor in state])

        thread = threading.Thread(target=offer_late)
        thread.start()
        with serving() as early:
            assert matches_source(
                copy([server.address, early.address])[1]
            )  # does not wait for the late source
        assert fetch_manifest(server.address, TOKEN, KEY, 10.0).values == b"values"
        assert matches_source(copy([server.address])[1])
        thread.join()


def test_empty_state_completes_immediately() -> None:
    with serving() as server:
        nothing = TransferManifest(
            tensors=(TensorSpec("e", "uint8", (0,), 0),), values=b"", step=0, lineage=""
        )
        empty = [view(torch.empty(0))]
        server.offer("empty", nothing, empty)
        assert receive([server.address], TOKEN, "empty", nothing, empty, 5.0, threading.Event()).bytes == 0


@pytest.mark.slow
def test_cancellation_is_prompt_in_every_phase() -> None:
    silent = fake_source(stay_silent)
    with silent as address, serving(key="another") as server:
        for sources in ([address], [server.address], [address, server.address]):
            cancelled = threading.Event()
            thread = threading.Timer(0.2, cancelled.set)
            thread.start()
            with pytest.raises(TransferCancelledError, match="cancelled"):
                copy(sources, cancelled=cancelled, stall_s=600.0, deadline_s=600.0)
            thread.join()


def test_deadline_error_names_the_late_source() -> None:
    with (
        fake_source(stay_silent) as address,
        pytest.raises(TransferError, match=rf"{address}: not finished within 0.3 s"),
    ):
        copy([address], deadline_s=0.3, stall_s=600.0)


@pytest.mark.slow
def test_invalid_offers_are_rejected_and_close_frees_the_port() -> None:
    with serving() as server:
        state = make_state()
        views = [view(tensor) for tensor in state]
        with pytest.raises(ValueError, match="already offered"):
            server.offer(KEY, manifest_of(state), views)
        with pytest.raises(ValueError, match="do not match the manifest"):
            server.offer("k", manifest_of(state), views[1:])
        with pytest.raises(ValueError, match="larger than the limit"):
            server.offer("k", manifest_of(state, values=bytes(16 << 20)), views)
        server.close()
        server.close()
        with pytest.raises(TransferError):
            fetch_manifest(server.address, TOKEN, KEY, 1.0)
        host, _, port = server.address.rpartition(":")
        socket.create_server((host, int(port)), reuse_port=False).close()
