"""Length-prefixed frames (4 bytes, big-endian) over blocking sockets and asyncio streams.

An oversized or truncated frame raises WireError. A connection that closes between frames yields None.
"""

from __future__ import annotations

import asyncio
import socket
import struct

from keepstep.errors import WireError

MAX_FRAME_BYTES = 16 << 20
_HEADER = struct.Struct(">I")


def frame(payload: bytes) -> bytes:
    """Prefix the payload with its length. Raises WireError if it exceeds MAX_FRAME_BYTES."""
    if len(payload) > MAX_FRAME_BYTES:
        raise WireError(f"message of {len(payload)} bytes is larger than the limit of {MAX_FRAME_BYTES}")
    return _HEADER.pack(len(payload)) + payload


def _payload_length(header: bytes) -> int:
    (length,) = _HEADER.unpack(header)
    if length > MAX_FRAME_BYTES:
        raise WireError(f"peer announces {length} bytes, the limit is {MAX_FRAME_BYTES}")
    return int(length)


# ---- blocking sockets -----------------------------------------------------------------------------


def send_frame(sock: socket.socket, payload: bytes) -> None:
    """Send one frame. Raises WireError if it is too large, or OSError. After a timeout the stream is
    unusable.
    """
    sock.sendall(frame(payload))


def recv_frame(sock: socket.socket) -> bytes | None:
    """Return the next frame, or None at the end of the stream. Raises WireError or OSError."""
    header = _recv_exactly(sock, _HEADER.size, at_boundary=True)
    if header is None:
        return None
    return _recv_exactly(sock, _payload_length(header), at_boundary=False)


def _recv_exactly(sock: socket.socket, count: int, *, at_boundary: bool) -> bytes | None:
    buffer = bytearray(count)
    view, got = memoryview(buffer), 0
    while got < count:
        received = sock.recv_into(view[got:])
        if received == 0:
            if at_boundary and got == 0:
                return None
            raise WireError("peer closed the connection in the middle of a message")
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
        header = await reader.readexactly(_HEADER.size)
    except asyncio.IncompleteReadError as error:
        if not error.partial:
            return None
        raise WireError("peer closed the connection in the middle of a message") from None
    try:
        return await reader.readexactly(_payload_length(header))
    except asyncio.IncompleteReadError:
        raise WireError("peer closed the connection in the middle of a message") from None
