"""A source on the same machine: its memory is read without its help, and only while it is the state."""

from __future__ import annotations

import errno
import os
import signal
import threading

import pytest
import torch

from keepstep.transfer import TransferError, same_host
from keepstep.transfer.buffers import view
from tests.unit.transfer.copies import KEY, SIZES, copy, is_state, serving, source_process

pytestmark = [pytest.mark.timeout(60), pytest.mark.usefixtures("nursery")]


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """(process, bytes) of each read of another process's memory."""
    seen: list[tuple[int, int]] = []
    read = same_host.read

    def counted(pid: int, address: int, into: memoryview) -> None:
        read(pid, address, into)
        seen.append((pid, len(into)))

    monkeypatch.setattr(same_host, "read", counted)
    return seen


def test_another_process_is_read_where_it_stands(reads: list[tuple[int, int]]) -> None:
    with source_process(chunks_until_death=0) as (
        address,
        process,
    ):  # it would die of the first chunk that it sends
        received, state = copy([address], sockets_only=False)
        assert process.poll() is None
    assert is_state(state) and received.bytes == sum(SIZES)
    assert {pid for pid, _ in reads} == {process.pid} and sum(count for _, count in reads) == sum(SIZES)


@pytest.mark.parametrize("reason", sorted(same_host.CLOSED))
def test_where_the_kernel_does_not_allow_it_the_socket_carries_the_bytes(
    monkeypatch: pytest.MonkeyPatch, reason: int
) -> None:
    def refused(pid: int, address: int, into: memoryview) -> None:
        raise OSError(reason, os.strerror(reason))

    monkeypatch.setattr(same_host, "read", refused)
    with serving() as server, serving() as other:
        received, state = copy([server.address, other.address], sockets_only=False)
    assert is_state(state) and received.bytes == sum(SIZES) and received.replanned == 0


def test_a_source_elsewhere_tells_nobody_where_its_memory_lies(
    monkeypatch: pytest.MonkeyPatch, reads: list[tuple[int, int]]
) -> None:
    monkeypatch.setattr(same_host, "asking", lambda: {"space": "another machine", "pid": os.getpid()})
    with serving() as server:
        assert is_state(copy([server.address], sockets_only=False)[1])
    assert not reads


def test_what_was_read_while_the_offer_was_taken_back_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving() as server:
        read = same_host.read

        def read_too_late(pid: int, address: int, into: memoryview) -> None:
            read(pid, address, into)
            server.withdraw(KEY)  # from here on the source may write there

        monkeypatch.setattr(same_host, "read", read_too_late)
        with pytest.raises(TransferError, match="closed the connection"):
            copy([server.address], sockets_only=False)


def test_a_source_killed_in_mid_copy_is_replaced_by_the_living_one(monkeypatch: pytest.MonkeyPatch) -> None:
    with source_process(chunks_until_death=99) as (address, process), serving() as server:
        read, died = same_host.read, threading.Event()

        def read_and_kill(pid: int, start: int, into: memoryview) -> None:
            if pid != process.pid:
                assert died.wait(10)  # else it may have sent everything before the other is there
            read(pid, start, into)
            if pid == process.pid:
                process.send_signal(signal.SIGKILL)
                process.wait(10)
                died.set()

        monkeypatch.setattr(same_host, "read", read_and_kill)
        received, state = copy([address, server.address], sockets_only=False)
    assert is_state(state) and received.replanned >= 1 and received.sources == (server.address,)


def test_a_read_of_what_is_not_there_says_so() -> None:
    into = view(torch.zeros(4))
    with pytest.raises(OSError, match="the memory of process") as caught:
        same_host.read(os.getpid(), 8, into)
    assert caught.value.errno == errno.EFAULT
