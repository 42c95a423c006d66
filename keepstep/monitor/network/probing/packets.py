"""The probe's wire format: a header, transmit timestamps of earlier probes, an HMAC and a CRC.

The CRC tells damage in transit from a wrong key, since both break the HMAC.
"""

from __future__ import annotations

import hmac
import struct
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

MAGIC = b"KSp1"
STAMPS_PER_PROBE = 3
_HEADER = struct.Struct("!4sQQQQQB?")
_STAMP = struct.Struct("!Qqq")
_STAMPS_BYTES = STAMPS_PER_PROBE * _STAMP.size
_MAC_BYTES, _CRC_BYTES = 16, 4
_BODY_BYTES = _HEADER.size + _STAMPS_BYTES
TRAILER_BYTES = _MAC_BYTES + _CRC_BYTES
PROBE_BYTES = _BODY_BYTES + TRAILER_BYTES


class Header(NamedTuple):
    """Identifies a probe.

    Attributes:
        source: The sender's incarnation. `target` is the receiver's.
        pair: Numbers the sender's back-to-back pairs from 1, over all of its peers and windows.
        second: Whether this is the second probe of its pair.
    """

    collector: int
    window: int
    source: int
    target: int
    pair: int
    flow: int
    second: bool


def derive_key(token: str) -> bytes:
    """Return the key for probes, which does not reveal the token."""
    return hmac.digest(token.encode(errors="surrogatepass"), b"keepstep network probes", "sha256")


def pack_stamp(pair: int, first_ns: int, second_ns: int) -> bytes:
    """Return the record of a pair's two transmit timestamps."""
    return _STAMP.pack(pair, first_ns, second_ns)


def unpack_stamps(records: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield the arguments of `pack_stamp` for each record. Unused records have pair 0."""
    return _STAMP.iter_unpack(records)


def pack(key: bytes, header: Header, stamps: Sequence[bytes] = ()) -> bytes:
    """Return a probe that carries up to STAMPS_PER_PROBE results of `pack_stamp`."""
    body = _HEADER.pack(MAGIC, *header) + b"".join(stamps).ljust(_STAMPS_BYTES, b"\0")
    signed = body + hmac.digest(key, body, "sha256")[:_MAC_BYTES]
    return signed + zlib.crc32(signed).to_bytes(_CRC_BYTES)


def is_intact(probe: bytes) -> bool:
    """Return whether the CRC of a datagram of PROBE_BYTES is correct."""
    return zlib.crc32(probe[:-_CRC_BYTES]) == int.from_bytes(probe[-_CRC_BYTES:])


def is_authentic(key: bytes, probe: bytes) -> bool:
    """Return whether a holder of `key` made this probe."""
    expected = hmac.digest(key, probe[:_BODY_BYTES], "sha256")[:_MAC_BYTES]
    return hmac.compare_digest(expected, probe[_BODY_BYTES:-_CRC_BYTES]) and probe.startswith(MAGIC)


def header_of(probe: bytes) -> Header:
    """Return the header without verifying it."""
    return Header._make(_HEADER.unpack_from(probe)[1:])


def stamps_of(probe: bytes) -> bytes:
    """Return the records for `unpack_stamps`."""
    return probe[_HEADER.size : _BODY_BYTES]
