"""Length-prefixed frames (4 bytes, big-endian) over blocking sockets and asyncio streams.

An oversized or truncated frame raises WireError. A connection that closes between frames yields None.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable

from keepstep import clock
from keepstep.errors import WireError

MAX_FRAME_BYTES = 16 << 20
_HEADER = struct.Struct(">I")
HEADER_BYTES = _HEADER.size
_TRUNCATED = "peer closed the connection in the middle of a message"


def frame(payload: bytes) -> bytes:
    """Prefix the payload with its length. Raises WireError if it exceeds MAX_FRAME_BYTES."""
    if len(payload) > MAX_FRAME_BYTES:
        raise WireError(f"message of {len(payload)} bytes is larger than the limit of {MAX_FRAME_BYTES}")
    return _HEADER.pack(len(payload)) + payload


def payload_length(header: bytes | bytearray, limit_bytes: int = MAX_FRAME_BYTES) -> int:
    """Return the length that a frame's header announces. Raises WireError if it exceeds the limit."""
    length: int = _HEADER.unpack_from(header)[0]
    if length > limit_bytes:
        raise WireError(f"peer announces {length} bytes, the limit is {limit_bytes}")
    return length


def pop_frame(received: bytearray, limit_bytes: int) -> bytes | None:
    """Remove and return the first frame's payload, or return None if it is incomplete. Raises WireError."""
    if len(received) < HEADER_BYTES:
        return None
    end = HEADER_BYTES + payload_length(received, limit_bytes)
    if len(received) < end:
        return None
    payload = bytes(memoryview(received)[HEADER_BYTES:end])
    del received[:end]
    return payload


# ---- blocking sockets -----------------------------------------------------------------------------


def retry_after_pause(call: Callable[..., int], *arguments: object) -> int:
    """Call a socket's `send` or `recv_into`, and once more if it times out after a pause of this process.

    The kernel's timeout runs on during a pause, in which the peer was probably paused too.
    """
    paused_s = clock.paused_s()
    try:
        return call(*arguments)
    except (TimeoutError, BlockingIOError):
        if clock.paused_s() <= paused_s:
            raise
    return call(*arguments)


def send_frame(sock: socket.socket, payload: bytes) -> None:
    """Send one frame. Raises WireError if it is too large, or OSError. After a timeout the stream is
    unusable.
    """
    sock.sendall(frame(payload))


def recv_frame(sock: socket.socket) -> bytes | None:
    """Return the next frame, or None at the end of the stream. Raises WireError or OSError."""
    if (header := recv_exactly(sock, HEADER_BYTES)) is None:
        return None
    if (payload := recv_exactly(sock, payload_length(header))) is None:
        raise WireError(_TRUNCATED)
    return payload


def recv_exactly(sock: socket.socket, count: int) -> bytes | None:
    """Return `count` bytes, or None if the stream ends before the first. Raises WireError or OSError."""
    buffer = bytearray(count)
    view, got = memoryview(buffer), 0
    while got < count:
        received = retry_after_pause(sock.recv_into, view[got:])
        if received == 0:
            if got == 0:
                return None
            raise WireError(_TRUNCATED)
        got += received
    return bytes(buffer)


# ---- asyncio streams ------------------------------------------------------------------------------


async def write_frame(writer: asyncio.StreamWriter, payload: bytes) -> None:
    """Write one frame and wait for the buffer to drain. Raises WireError if it is too large, or OSError."""
    writer.write(frame(payload))
    await writer.drain()


async def read_frame(reader: asyncio.StreamReader) -> bytes | None:
    """Return the next frame, or None at the end of the stream. Raises WireError or OSError."""
    try:
        header = await reader.readexactly(HEADER_BYTES)
    except asyncio.IncompleteReadError as error:
        if not error.partial:
            return None
        raise WireError(_TRUNCATED) from None
    try:
        return await reader.readexactly(payload_length(header))
    except asyncio.IncompleteReadError:
        raise WireError(_TRUNCATED) from None
