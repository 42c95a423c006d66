"""The wire format between target and source.

A connection starts with a greeting: a magic number and the token's hash. It has a fixed length, so input from
an unauthenticated client is never parsed. One JSON request and its reply follow. A stream then continues with
fixed-size chunk requests and chunks.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import json
import select
import socket
import ssl
import struct
from typing import Any

from keepstep.errors import WireError
from keepstep.transfer.checksum import BLOCK_BYTES
from keepstep.wire.framing import recv_frame, send_frame

CHUNK_BYTES = 4 * BLOCK_BYTES  # 916 KB: stays in the cache between the copy and its checksum
GREETING_BYTES = 36
REFUSED_PIECE = 0xFFFF_FFFF
# Piece number sent by a target that reads the source's memory directly, with the count of chunks read so far
# as the offset. The source echoes the header if its offer is still valid.
STILL_OFFERED = 0xFFFF_FFFE
MAX_REFUSAL_BYTES = 1000
_MAGIC = b"KST2"

REQUEST = struct.Struct(">IQI")  # piece, offset, length
CHUNK = struct.Struct(
    ">IQIQ"
)  # piece, offset, length, checksum; for REFUSED_PIECE, the payload is the reason


def greeting(token: str) -> bytes:
    """Return the first bytes that a target sends."""
    return _MAGIC + hashlib.sha256(token.encode()).digest()


def is_greeting(received: bytes, token: str) -> bool:
    """Check in constant time whether the greeting matches this token."""
    return hmac.compare_digest(received, greeting(token))


def send_json(sock: socket.socket, message: dict[str, Any]) -> None:
    """Send a JSON object as one frame. Raises OSError."""
    send_frame(sock, json.dumps(message).encode())


def recv_json(sock: socket.socket) -> dict[str, Any] | None:
    """Read a JSON object, or return None at the end of the stream. Raises WireError or OSError."""
    payload = recv_frame(sock)
    if payload is None:
        return None
    try:
        body = json.loads(payload, parse_constant=_reject_constant)
    except (ValueError, RecursionError):
        body = None
    if not isinstance(body, dict):
        raise WireError("a transfer message is not a JSON object")
    return body


def _reject_constant(name: str) -> Any:
    # Python's json accepts NaN and Infinity, but a wait of NaN seconds would never end.
    raise ValueError(f"{name} is not a valid JSON number")


def set_stall_timeout(sock: socket.socket, limit_s: float) -> None:
    """Make I/O raise BlockingIOError after `limit_s` without progress, using kernel timeouts.

    Python's own timeouts make the socket non-blocking and poll before every call, which costs a bulk stream
    many wake-ups.
    """
    if isinstance(sock, ssl.SSLSocket):  # TLS buffers data in user space, so use Python's timeout
        sock.settimeout(limit_s)
        return
    seconds = int(limit_s)
    limit = struct.pack("@ll", seconds, max(int((limit_s - seconds) * 1e6), 1))
    sock.settimeout(None)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)


def readable(sock: socket.socket, timeout_s: float) -> bool:
    """Wait up to `timeout_s`, and return whether data or EOF is available."""
    poll = select.poll()  # select() cannot handle descriptors above 1023
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(1000 * timeout_s))


def shut_down(sock: socket.socket) -> None:
    """Shut down the connection and wake blocked threads. Bypasses TLS, so it is safe from any thread."""
    with contextlib.suppress(OSError):
        socket.socket.shutdown(sock, socket.SHUT_RDWR)


def read_into(sock: socket.socket, view: memoryview) -> None:
    """Fill `view` from the socket. Raises ConnectionError on early EOF, or another OSError."""
    flags = 0 if isinstance(sock, ssl.SSLSocket) else socket.MSG_WAITALL
    while len(view):
        received = sock.recv_into(view, len(view), flags)
        if received == 0:
            raise ConnectionResetError("closed the connection")
        view = view[received:]
