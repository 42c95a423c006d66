"""Content-addressed chunks and their index, for state records that exceed the size limit.

The index takes the record's place in the shared-memory segment and on the backup node. Consecutive records
share unchanged chunks, which are neither stored nor sent again.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable

CHUNK_BYTES = 1 << 20  # upper bound
DIGEST_BYTES = 16

# First byte of a frame on a backup connection. A record frame begins with the high byte of its sequence number.
PUT = b"\xff"  # followed by a chunk of the next record
GET = b"\xfe"  # followed by a rank (4 bytes) and a digest; the reply is the chunk, or empty if it is missing

_INDEX_MAGIC = b"KSC1"


class Chunk:
    """Immutable bytes and their digest."""

    __slots__ = ("__weakref__", "data", "digest")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.digest = hashlib.sha256(data).digest()[:DIGEST_BYTES]


def pack_index(chunks: Iterable[Chunk]) -> bytes:
    """Return the payload that stands for the concatenation of ``chunks``."""
    return _INDEX_MAGIC + b"".join(chunk.digest for chunk in chunks)


def digests_of(payload: bytes) -> list[bytes]:
    """Return the digests that an index lists, in order. A self-contained record has none."""
    if not payload.startswith(_INDEX_MAGIC):
        return []
    return [payload[at : at + DIGEST_BYTES] for at in range(len(_INDEX_MAGIC), len(payload), DIGEST_BYTES)]


def pack_request(rank: int, digest: bytes) -> bytes:
    """Return the frame that requests one chunk of a rank's records."""
    return GET + rank.to_bytes(4, "big") + digest


def unpack_request(frame: bytes) -> tuple[int, bytes]:
    """Return the rank and the digest of a request. A malformed request matches no chunk."""
    return int.from_bytes(frame[1:5], "big"), frame[5 : 5 + DIGEST_BYTES]


def chunk_directory(segment_path: str) -> str:
    """Return the directory with a segment's chunks. Each chunk is a file named by its digest."""
    return segment_path + ".chunks"


def read_chunk(segment_path: str, digest: bytes) -> bytes | None:
    """Return one of a segment's chunks, or None if it cannot be read."""
    try:
        with open(os.path.join(chunk_directory(segment_path), digest.hex()), "rb") as file:
            return file.read(CHUNK_BYTES)
    except OSError:
        return None
