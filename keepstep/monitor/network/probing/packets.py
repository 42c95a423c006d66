"""The probe's wire format: a header, transmit timestamps of earlier probes, a MAC and a CRC.

The CRC tells damage in transit from a wrong key, since both break the MAC. The MAC is keyed BLAKE2s
(RFC 7693), which takes a fraction of the CPU time of HMAC-SHA256.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

MAGIC = b"KSp1"
STAMPS_PER_PROBE = 3
_HEADER = struct.Struct("!4sQQQQQB?")
_FIELDS = struct.Struct("!4xQQQQQB?")
_STAMP = struct.Struct("!Qqq")
_STAMPS_BYTES = STAMPS_PER_PROBE * _STAMP.size
_MAC_BYTES, _CRC_BYTES = 16, 4
_BODY_BYTES = _HEADER.size + _STAMPS_BYTES
TRAILER_BYTES = _MAC_BYTES + _CRC_BYTES
PROBE_BYTES = _BODY_BYTES + TRAILER_BYTES


class ProbeHeader(NamedTuple):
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


class ProbeSigner:
    """Makes and verifies probes with the result of `derive_key`."""

    def __init__(self, key: bytes) -> None:
        self._keyed = hashlib.blake2s(key=key, digest_size=_MAC_BYTES, person=MAGIC)

    def pack_pair(self, fields: tuple[int, ...], stamps: Sequence[bytes] = ()) -> list[bytes]:
        """Return both probes of a pair.

        Args:
            fields: Those of `ProbeHeader` without `second`.
            stamps: Up to STAMPS_PER_PROBE results of `pack_stamp`.
        """
        records, probes = b"".join(stamps).ljust(_STAMPS_BYTES, b"\0"), []
        for second in (False, True):
            body = _HEADER.pack(MAGIC, *fields, second) + records
            signed = body + self._mac(body)
            probes.append(signed + zlib.crc32(signed).to_bytes(_CRC_BYTES))
        return probes

    def is_authentic(self, probe: bytes) -> bool:
        """Return whether a holder of the key made this probe."""
        return hmac.compare_digest(self._mac(probe[:_BODY_BYTES]), probe[_BODY_BYTES:-_CRC_BYTES])

    def _mac(self, body: bytes) -> bytes:
        mac = self._keyed.copy()
        mac.update(body)
        return mac.digest()


def is_intact(probe: bytes) -> bool:
    """Return whether the CRC of a datagram of PROBE_BYTES is correct."""
    return zlib.crc32(probe[:-_CRC_BYTES]) == int.from_bytes(probe[-_CRC_BYTES:])


def header_of(probe: bytes) -> ProbeHeader:
    """Return the header without verifying it."""
    return ProbeHeader._make(_FIELDS.unpack_from(probe))


def stamps_of(probe: bytes) -> bytes:
    """Return the records for `unpack_stamps`."""
    return probe[_HEADER.size : _BODY_BYTES]
