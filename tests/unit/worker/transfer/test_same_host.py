"""Tests for direct memory reads from a source on the same host."""

from __future__ import annotations

import errno
import os
import signal
import threading

import pytest
import torch

from keepstep.worker.tensors.buffers import view
from keepstep.worker.transfer import TransferError, same_host
from tests.unit.worker.transfer.helpers import KEY, SIZES, copy, matches_source, serving, source_process

pytestmark = [pytest.mark.timeout(60), pytest.mark.usefixtures("prefork")]


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """Record (pid, bytes) for each direct read."""
    seen: list[tuple[int, int]] = []
    read = same_host.read

    def counted(pid: int, address: int, into: memoryview) -> None:
        read(pid, address, into)
        seen.append((pid, len(into)))

    monkeypatch.setattr(same_host, "read", counted)
    return seen


@pytest.mark.slow
def test_same_host_source_is_read_directly(reads: list[tuple[int, int]]) -> None:
    with source_process(chunks_until_death=0) as (
        address,
        process,
    ):  # it would die if it sent any chunk
        received, state = copy([address], sockets_only=False)
        assert process.poll() is None
    assert matches_source(state) and received.bytes == sum(SIZES)
    assert {pid for pid, _ in reads} == {process.pid} and sum(count for _, count in reads) == sum(SIZES)


@pytest.mark.slow
@pytest.mark.parametrize("reason", sorted(same_host.FORBIDDEN_ERRNOS))
def test_forbidden_direct_read_falls_back_to_the_socket(monkeypatch: pytest.MonkeyPatch, reason: int) -> None:
    def refused(pid: int, address: int, into: memoryview) -> None:
        raise OSError(reason, os.strerror(reason))

    monkeypatch.setattr(same_host, "read", refused)
    with serving() as server, serving() as other:
        received, state = copy([server.address, other.address], sockets_only=False)
    assert matches_source(state) and received.bytes == sum(SIZES) and received.replanned == 0


def test_remote_target_does_not_read_directly(
    monkeypatch: pytest.MonkeyPatch, reads: list[tuple[int, int]]
) -> None:
    monkeypatch.setattr(
        same_host, "target_identity", lambda: {"space": "another machine", "pid": os.getpid()}
    )
    with serving() as server:
        assert matches_source(copy([server.address], sockets_only=False)[1])
    assert not reads


def test_direct_read_fails_if_the_offer_is_withdrawn_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving() as server:
        read = same_host.read

        def read_too_late(pid: int, address: int, into: memoryview) -> None:
            read(pid, address, into)
            server.withdraw(KEY)  # the source may now modify its buffers

        monkeypatch.setattr(same_host, "read", read_too_late)
        with pytest.raises(TransferError, match="closed the connection"):
            copy([server.address], sockets_only=False)


@pytest.mark.slow
def test_live_source_takes_over_from_one_killed_during_direct_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    with source_process(chunks_until_death=99) as (address, process), serving() as server:
        read, died = same_host.read, threading.Event()

        def read_and_kill(pid: int, start: int, into: memoryview) -> None:
            if pid != process.pid:
                assert died.wait(10)  # otherwise it could finish before the other source connects
            read(pid, start, into)
            if pid == process.pid:
                process.send_signal(signal.SIGKILL)
                process.wait(10)
                died.set()

        monkeypatch.setattr(same_host, "read", read_and_kill)
        received, state = copy([address, server.address], sockets_only=False)
    assert matches_source(state) and received.replanned >= 1 and received.sources == (server.address,)


def test_read_of_an_unmapped_address_raises_efault() -> None:
    into = view(torch.zeros(4))
    with pytest.raises(OSError, match="the memory of process") as caught:
        same_host.read(os.getpid(), 8, into)
    assert caught.value.errno == errno.EFAULT
