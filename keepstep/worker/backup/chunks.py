"""Split a large record into chunks and store them in shared memory."""

from __future__ import annotations

import errno
import shutil
import zlib
from collections.abc import Iterable, Iterator, Sequence

from keepstep.core.text import size
from keepstep.wire.chunks import CHUNK_BYTES, Chunk, digests_of
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.tensors.value_format import VIEW_BYTES, Segment

_MEAN_GROUP_BYTES = 256 << 10
# DataLoader workers and NCCL crash when shared memory runs out, so part of it is left to them.
_RESERVED_SHARE, _MAX_RESERVED_BYTES = 0.5, 4 << 30


def split(segments: Iterable[Segment], previous: Sequence[Chunk] = ()) -> tuple[Chunk, ...]:
    """Return a snapshot of ``segments`` that reuses the unchanged chunks of ``previous``.

    Every byte is compared, because writes through ``.data`` or numpy leave no other trace. Only pieces that changed
    or moved are copied and hashed.
    """
    known = {chunk.digest: chunk for chunk in previous}
    chunks = []
    for position, piece in enumerate(_pieces(segments)):
        chunk = previous[position] if position < len(previous) else None
        # startswith() uses memcmp; == on a memoryview compares one element at a time.
        if chunk is None or len(chunk.data) != len(piece) or not chunk.data.startswith(piece):
            chunk = Chunk(bytes(piece))
            chunk = known.setdefault(chunk.digest, chunk)
        chunks.append(chunk)
    return tuple(chunks)


def _pieces(segments: Iterable[Segment]) -> Iterator[Segment]:
    """Slice large segments and group small ones.

    A group ends at a segment chosen by its content, so adding or removing a value changes only nearby groups.
    """
    group = bytearray()
    for segment in segments:
        size = len(segment)
        if group and (size >= VIEW_BYTES or len(group) + size > CHUNK_BYTES):
            yield memoryview(group)
            group = bytearray()
        if size >= VIEW_BYTES:
            view = memoryview(segment)
            yield from (view[at : at + CHUNK_BYTES] for at in range(0, size, CHUNK_BYTES))
            continue
        group += segment
        if len(group) >= VIEW_BYTES and zlib.crc32(segment[:256]) % _MEAN_GROUP_BYTES < size:
            yield memoryview(group)
            group = bytearray()
    if group:
        yield memoryview(group)


class ChunkWriter:
    """Stores the chunks of one worker's state records. A chunk is written before the index that lists it."""

    def __init__(self, page: WorkerSegment) -> None:
        self._page = page
        self._area = page.chunks

    def add(self, chunks: Iterable[Chunk]) -> None:
        """Store the chunks that are new.

        Raises:
            OSError: If there is no room. All chunks are then removed, since the records that list them are outdated.
        """
        stored = self._area.digests()
        new = {chunk.digest: chunk.data for chunk in chunks if chunk.digest not in stored}
        remaining_bytes = sum(map(len, new.values()))
        try:
            for digest, data in new.items():
                self._check_room(remaining_bytes)  # each time: other ranks write too
                self._area.write(digest, data)
                remaining_bytes -= len(data)
        except OSError:
            self._area.clear()
            raise

    def prune(self) -> None:
        """Remove the chunks that no record in the shared-memory segment lists."""
        if stored := set(self._area.digests()):
            for digest in stored.difference(*map(digests_of, self._page.written_payloads())):
                self._area.remove(digest)

    def _check_room(self, size_bytes: int) -> None:
        usage = shutil.disk_usage(self._page.fileno())
        reserved_bytes = min(int(usage.total * _RESERVED_SHARE), _MAX_RESERVED_BYTES)
        if usage.total and usage.free - size_bytes < reserved_bytes:  # an unlimited tmpfs reports 0
            raise OSError(
                errno.ENOSPC,
                f"per-rank state needs {size(size_bytes)} more shared memory; {size(usage.free)} are "
                f"free and {size(reserved_bytes)} are reserved for the script. Enlarge /dev/shm",
            )
