"""The wire format between target and source.

After the handshake (`keepstep.wire.transport.handshake`), the target sends one JSON request and the source replies. A stream
then continues with fixed-size chunk requests and chunks.
"""

from __future__ import annotations

import json
import select
import socket
import struct
from typing import Any

from keepstep.errors import WireError
from keepstep.wire.transport.framing import send_frame
from keepstep.worker.tensors.checksum import BLOCK_BYTES

CHUNK_BYTES = 4 * BLOCK_BYTES  # 916 KB: stays in the cache between the copy and its checksum
REFUSED_PIECE = 0xFFFF_FFFF
MAX_REFUSAL_BYTES = 1000

REQUEST = struct.Struct(">IQI")  # piece, offset, length
# piece, offset, length, checksum; for REFUSED_PIECE, the payload is the reason
CHUNK = struct.Struct(">IQIQ")


def send_json(sock: socket.socket, message: dict[str, Any]) -> None:
    """Send a JSON object as one frame. Raises OSError."""
    send_frame(sock, json.dumps(message).encode())


def parse_json(payload: bytes) -> dict[str, Any]:
    """Decode a frame that holds a JSON object. Raises WireError."""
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


def readable(sock: socket.socket, timeout_s: float) -> bool:
    """Wait up to `timeout_s`, and return whether data or EOF is available."""
    poll = select.poll()  # select() cannot handle descriptors above 1023
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(1000 * timeout_s))
