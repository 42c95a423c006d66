"""The messages on the WebSocket between a host and the standalone collector.

The host sends a hello with its proof of the token, and the collector answers with an empty text or the reason for rejecting it. After
that, the collector sends numbered requests. One with an empty payload only checks that the host is there.
"""

from __future__ import annotations

import json
import struct
from dataclasses import asdict, dataclass

from keepstep.config.parsers import node_name
from keepstep.errors import WireError

PATH = "/prober"
JOB_NAME = "fleet monitor"  # the answer to /api/job; no job can have a space in its name
VERSION = 2
MAX_MESSAGE_BYTES = 1 << 20
CLOSE_LEAVING = 4000  # the close code of a host that stops on purpose
_HEADER = struct.Struct(">Q?")


@dataclass(frozen=True, slots=True, kw_only=True)
class MonitorHello:
    """`session` is random for each process. It tells a reconnection from a second host with the same name."""

    proof: str
    host: str
    session: str
    version: int = VERSION

    def encode(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> MonitorHello:
        """Raises WireError."""
        try:
            fields = json.loads(text)
            proof, host, session, version = (fields[key] for key in ("proof", "host", "session", "version"))
            if not all(isinstance(one, str) for one in (proof, host, session)) or type(version) is not int:
                raise TypeError
            return cls(proof=proof, host=node_name(host), session=session, version=version)
        except (ValueError, TypeError, KeyError, RecursionError):
            raise WireError("the first message is not a valid hello") from None


def pack(number: int, payload: bytes, *, failed: bool = False) -> bytes:
    """Encode a request or its answer. The payload of a `failed` answer is the reason."""
    return _HEADER.pack(number, failed) + payload


def unpack(message: object) -> tuple[int, bytes, bool]:
    """Return the arguments of `pack`. Raises WireError."""
    if not isinstance(message, bytes) or not _HEADER.size <= len(message) <= MAX_MESSAGE_BYTES:
        raise WireError("malformed message")
    number, failed = _HEADER.unpack_from(message)
    return number, message[_HEADER.size :], failed
