"""Content-addressed chunks and their index, for state records that exceed the size limit.

The index takes the record's place in the shared-memory segment and on the backup node. Consecutive records
share unchanged chunks, which are neither stored nor sent again.
"""

from __future__ import annotations

import ctypes
import hashlib
import heapq
import os
import struct
from collections.abc import Iterable, KeysView

CHUNK_BYTES = 1 << 20  # upper bound
DIGEST_BYTES = 16

# First byte of a frame on a backup connection. A record frame begins with the high byte of its sequence number.
PUT = b"\xff"  # followed by a chunk of the next record
GET = b"\xfe"  # followed by a rank (4 bytes) and a digest; the reply is the chunk, or empty if it is missing

_INDEX_MAGIC = b"KSC1"

_ENTRY = struct.Struct(f"<{DIGEST_BYTES}sI12x")  # a digest and a length, or zeros for a free slot
_SLOTS_PER_TABLE = 2048
_TABLE_BYTES = _SLOTS_PER_TABLE * _ENTRY.size  # a multiple of every page size
_GROUP_BYTES = _TABLE_BYTES + _SLOTS_PER_TABLE * CHUNK_BYTES

_PUNCH_HOLE = 0x3  # FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
_fallocate = ctypes.CDLL(None).fallocate
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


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


class ChunkArea:
    """The chunks of one worker, which fill its segment's file from offset `start`.

    They have no files of their own, so that whoever has the segment open keeps them through a cleanup of /dev/shm.
    The area is a sparse series of groups: a table, and a slot of `CHUNK_BYTES` for each of its entries. An entry
    is written after its chunk. One thread may write. A reader in another process must verify what it gets.
    """

    def __init__(self, descriptor: int, start: int) -> None:
        self._descriptor = descriptor
        self._start = start
        self._slots: dict[bytes, int] = {}  # by digest
        self._free: list[int] = []  # a heap of the unused slots below the highest
        self._tables: bytes | None = None  # as last parsed, unless this process has changed them
        self._load()

    def digests(self) -> KeysView[bytes]:
        """Return the digests of the stored chunks. Only the writer's are current."""
        return self._slots.keys()

    def write(self, digest: bytes, data: bytes) -> None:
        """Store a new chunk. Raises OSError, after which the area must be cleared."""
        if len(data) > CHUNK_BYTES:
            raise ValueError(f"a chunk of {len(data)} bytes exceeds the limit of {CHUNK_BYTES}")
        slot = heapq.heappop(self._free) if self._free else len(self._slots)
        self._slots[digest] = slot
        self._tables = None
        written = 0
        while written < len(data):
            written += os.pwrite(self._descriptor, data[written:], self._data_at(slot) + written)
        os.pwrite(self._descriptor, _ENTRY.pack(digest, len(data)), self._entry_at(slot))

    def remove(self, digest: bytes) -> None:
        """Remove a stored chunk. If the kernel cannot free its memory, a later chunk reuses that."""
        slot = self._slots.pop(digest)
        self._tables = None
        heapq.heappush(self._free, slot)
        os.pwrite(self._descriptor, bytes(_ENTRY.size), self._entry_at(slot))
        _fallocate(self._descriptor, _PUNCH_HOLE, self._data_at(slot), CHUNK_BYTES)

    def clear(self) -> None:
        """Remove all chunks. Only the writer may call it while the writer lives."""
        os.ftruncate(self._descriptor, self._start)
        self._load()

    def read(self, digest: bytes) -> bytes | None:
        """Return a chunk, or None if it is not stored."""
        if (data := self._read_known(digest)) is not None:
            return data
        self._load()
        return self._read_known(digest)

    def _read_known(self, digest: bytes) -> bytes | None:
        if (slot := self._slots.get(digest)) is None:
            return None
        entry = os.pread(self._descriptor, _ENTRY.size, self._entry_at(slot))
        if not entry.startswith(digest):
            return None
        _, length = _ENTRY.unpack(entry)
        return os.pread(self._descriptor, min(length, CHUNK_BYTES), self._data_at(slot))

    def _load(self) -> None:
        """Read the tables. A replacement asks for many chunks that are elsewhere, so unchanged ones are not parsed."""
        starts = range(self._start, os.fstat(self._descriptor).st_size, _GROUP_BYTES)
        tables = b"".join(os.pread(self._descriptor, _TABLE_BYTES, start) for start in starts)
        if tables == self._tables:
            return
        self._tables = tables
        entries = enumerate(_ENTRY.iter_unpack(tables))
        self._slots = {digest: slot for slot, (digest, length) in entries if length}
        used = set(self._slots.values())
        self._free = [slot for slot in range(max(used, default=0)) if slot not in used]

    def _entry_at(self, slot: int) -> int:
        group, position = divmod(slot, _SLOTS_PER_TABLE)
        return self._start + group * _GROUP_BYTES + position * _ENTRY.size

    def _data_at(self, slot: int) -> int:
        group, position = divmod(slot, _SLOTS_PER_TABLE)
        return self._start + group * _GROUP_BYTES + _TABLE_BYTES + position * CHUNK_BYTES
