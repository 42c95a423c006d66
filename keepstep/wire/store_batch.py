"""What all members of a generation wrote, as one piece: packed once by the agent, sent to every member.

Members write nearly the same (addresses, votes), so the piece is small. It does not know what a part means.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence

from keepstep.errors import WireError

MAX_PARTS_BYTES = 256 << 20
_LENGTH = struct.Struct(">I")


def pack_parts(parts: Sequence[bytes]) -> bytes:
    """The parts in their order, compressed."""
    return zlib.compress(b"".join(_LENGTH.pack(len(part)) + part for part in parts), 1)


def unpack_parts(data: bytes) -> tuple[bytes, ...]:
    """The parts again. Raises WireError when `data` is no such piece."""
    reader = zlib.decompressobj()
    try:
        plain = reader.decompress(data, MAX_PARTS_BYTES)
    except zlib.error as error:
        raise WireError(f"the members' parts cannot be unpacked: {error}") from None
    parts, at = [], 0
    while reader.eof and at + _LENGTH.size <= len(plain):
        begin = at + _LENGTH.size
        at = begin + _LENGTH.unpack_from(plain, at)[0]
        parts.append(plain[begin:at])
    if not reader.eof or at != len(plain):
        raise WireError("the members' parts are not whole")
    return tuple(parts)
