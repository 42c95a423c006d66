"""Packs the store values of all ranks into one batch, which the agent builds once and sends to every rank.

The values (addresses, votes) are nearly identical, so the batch compresses well.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence

from keepstep.errors import WireError

MAX_PARTS_BYTES = 256 << 20
_LENGTH = struct.Struct(">I")


def pack_parts(parts: Sequence[bytes]) -> bytes:
    """Concatenate and compress the parts."""
    return zlib.compress(b"".join(_LENGTH.pack(len(part)) + part for part in parts), 1)


def unpack_parts(data: bytes) -> tuple[bytes, ...]:
    """Decode the result of `pack_parts`. Raises WireError if it is malformed."""
    reader = zlib.decompressobj()
    try:
        plain = reader.decompress(data, MAX_PARTS_BYTES)
    except zlib.error as error:
        raise WireError(f"cannot decompress the batch of store values: {error}") from None
    parts, at = [], 0
    while reader.eof and at + _LENGTH.size <= len(plain):
        begin = at + _LENGTH.size
        at = begin + _LENGTH.unpack_from(plain, at)[0]
        parts.append(plain[begin:at])
    if not reader.eof or at != len(plain):
        raise WireError("the batch of store values is truncated")
    return tuple(parts)


def part_keys(prefix: str, count: int) -> tuple[str, ...]:
    """Return the keys that a `gather` reads."""
    return tuple(f"{prefix}{part}" for part in range(count))


def batch_key(prefix: str, count: int) -> str:
    """Return the key under which the agent keeps the batch of a `gather`."""
    return f"{prefix}*{count}"
