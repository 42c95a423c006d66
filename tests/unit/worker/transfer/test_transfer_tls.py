"""Tests for transfers over mutual TLS."""

from __future__ import annotations

import contextlib
import socket
import threading
from pathlib import Path

import pytest

from keepstep.wire.transport.handshake import MAGIC
from keepstep.worker.transfer import TransferCancelledError, TransferError, fetch_manifest
from tests.support.certificates import Authority
from tests.unit.worker.transfer.helpers import (
    KEY,
    SIZES,
    TOKEN,
    copy,
    make_state,
    manifest_of,
    matches_source,
    serving,
)

pytestmark = pytest.mark.timeout(60)


@pytest.mark.slow
def test_tls_transfer_from_several_sources_is_complete(tmp_path: Path) -> None:
    files = Authority(tmp_path / "ca").issue("worker")
    with serving(tls=files.server()) as one, serving(tls=files.server()) as two:
        assert fetch_manifest(one.address, TOKEN, KEY, 5.0, tls=files.client()) == manifest_of(make_state())
        received, state = copy([one.address, two.address], tls=files.client())
    assert matches_source(state) and received.bytes == sum(SIZES)


@pytest.mark.slow
def test_client_without_a_trusted_certificate_is_rejected(tmp_path: Path) -> None:
    files, foreign = Authority(tmp_path / "ca").issue("worker"), Authority(tmp_path / "other").issue("worker")
    with serving(tls=files.server()) as server:
        with pytest.raises(TransferError):
            copy([server.address], deadline_s=3.0)
        with pytest.raises(TransferError):
            copy([server.address], tls=foreign.client(), deadline_s=3.0)
        with socket.create_connection(server.address.split(":"), timeout=5) as client:
            client.sendall(b"x" * 100)
            with contextlib.suppress(ConnectionResetError):
                assert MAGIC not in client.recv(1000)
        assert matches_source(copy([server.address], tls=files.client())[1])


@pytest.mark.slow
def test_tls_transfer_can_be_cancelled_while_waiting_for_an_offer(tmp_path: Path) -> None:
    files = Authority(tmp_path / "ca").issue("worker")
    with serving(tls=files.server(), key="another") as server:
        cancelled = threading.Event()
        threading.Timer(0.3, cancelled.set).start()
        with pytest.raises(TransferCancelledError):
            copy([server.address], tls=files.client(), cancelled=cancelled, deadline_s=30.0)
