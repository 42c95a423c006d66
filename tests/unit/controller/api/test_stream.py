"""A connection gets no more turns once it has ended, or has been left while there is too much work."""

import asyncio
import socket
from unittest.mock import AsyncMock, Mock

import pytest

from keepstep.controller.api.stream import ClientStream, ReadLimitError, StreamClosedError


@pytest.fixture
def sockets():
    server, client = socket.socketpair()
    with server, client:
        yield server, client


@pytest.fixture
def stream(sockets):
    """An open stream with an unread request."""
    budget = Mock(take_turn=AsyncMock(), is_exhausted=False)
    stream = ClientStream(sockets[0], None, memoryview(b"GET"), budget, "client")
    stream.connection_made(Mock(is_closing=lambda: False))
    stream.bytes_left = 3
    stream.buffer_updated(3)
    return stream


def test_request_is_dropped_if_the_stream_closes_before_its_turn(stream):
    stream.budget.take_turn.side_effect = lambda key: stream.close(has_unread=True)
    with pytest.raises(StreamClosedError):
        asyncio.run(stream.read())


def test_client_that_has_closed_its_end_is_dropped_only_under_load(stream, sockets):
    server, client = sockets
    client.shutdown(socket.SHUT_WR)
    assert asyncio.run(stream.read()) == b"GET"
    stream.budget.is_exhausted = True
    with pytest.raises(StreamClosedError):
        asyncio.run(stream.take_turn())
    assert server.fileno() == -1


def test_client_that_stays_is_read_up_to_its_limit_under_load(stream):
    stream.budget.is_exhausted = True
    assert asyncio.run(stream.read()) == b"GET"
    with pytest.raises(ReadLimitError):
        asyncio.run(stream.read())
