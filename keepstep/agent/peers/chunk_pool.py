"""Bounded memory for the chunks of other nodes' large records."""

from __future__ import annotations

import os
import weakref

from keepstep.wire.chunks import Chunk

MAX_POOL_BYTES = min(32 << 30, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 4)
_OVERHEAD_BYTES = 512  # bookkeeping per chunk


class ChunkPool:
    """Holds each distinct chunk once, for as long as a record or a connection refers to it."""

    def __init__(self, limit_bytes: int = MAX_POOL_BYTES) -> None:
        self.used_bytes = 0
        self._limit_bytes = limit_bytes
        self._chunks: weakref.WeakValueDictionary[bytes, Chunk] = weakref.WeakValueDictionary()

    def get(self, digest: bytes) -> Chunk | None:
        """Return the chunk with this digest, if it is held."""
        return self._chunks.get(digest)

    def add(self, data: bytes) -> Chunk | None:
        """Return the chunk with this content, or None if the pool is full."""
        chunk = Chunk(data)
        if (known := self.get(chunk.digest)) is not None:
            return known
        size_bytes = len(data) + _OVERHEAD_BYTES
        if self.used_bytes + size_bytes > self._limit_bytes:
            return None
        self.used_bytes += size_bytes
        self._chunks[chunk.digest] = chunk
        weakref.finalize(chunk, self._release, size_bytes)
        return chunk

    def _release(self, size_bytes: int) -> None:
        self.used_bytes -= size_bytes
