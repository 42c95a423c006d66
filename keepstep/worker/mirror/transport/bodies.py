"""Writes and verifies the body of a mirror entry, with end-to-end checksums (`keepstep.wire.mirrors`).

Host memory is checksummed in pieces, each just before it is written, while it is in the CPU's cache. Large buffers
are written without another copy, and small ones are first gathered into one piece. A GPU sums a large entry
itself, so that no CPU has to read it.
"""

from __future__ import annotations

import ctypes
import mmap
import struct
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias

import torch
from torch import Tensor

from keepstep.wire.mirrors import MirrorEntry, MirrorExtent
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.worker.mirror.transport.mapping import MirrorMapping
from keepstep.worker.tensors.buffers import address_of, memory_of
from keepstep.worker.tensors.checksum import BLOCK_BYTES, checksum
from keepstep.worker.transfer.pinned import DeviceReader

Buffer: TypeAlias = bytes | bytearray | memoryview

PIECE_BYTES = 16 * BLOCK_BYTES
GATHER_BYTES = 4 * BLOCK_BYTES
LARGE_BYTES = 1 << 20  # a smaller entry is not worth another connection, kernel or wait
_COLUMNS = 1789  # odd, so that faults at power-of-two strides fall into different columns
ROW_BYTES = 8 * _COLUMNS
_SMALL_BYTES = 128 << 10
_PIECE = struct.Struct(">QI?")  # length, checksum, and whether that is the CRC of `sum_columns`


def description_checksum(entry: MirrorEntry) -> int:
    """Return the value for `entry.checksum`."""
    return zlib.crc32(entry.meta, zlib.crc32(f"{entry.size_bytes} {entry.step} {entry.key}".encode()))


def sum_columns(data: Tensor, sums: Tensor) -> None:
    """Add up the rows of `data` into the row `sums`, in one kernel. Both are flat uint8 tensors."""
    torch.sum(data.view(torch.int64).view(-1, _COLUMNS), 0, out=sums.view(torch.int64))


class Body(Protocol):
    """The source of an entry's bytes. Its methods run on a writer's threads."""

    @property
    def size_bytes(self) -> int: ...

    def write_to(self, target: BodyWriter) -> None: ...

    def release(self) -> None:
        """Let go of the bytes, which the agent has acknowledged."""


@dataclass(slots=True)
class HostBody:
    """A `Body` that consists of buffers."""

    parts: Iterable[Buffer]
    size_bytes: int

    def write_to(self, target: BodyWriter) -> None:
        target.write(self.parts)

    def release(self) -> None:
        self.parts = ()


class BodyWriter:
    """Writes one body: into the `extents` of `mapping`, or to the connection if there is no mapping.

    Methods raise ValueError, leaving the body incomplete, if it does not have `size_bytes`.
    """

    def __init__(
        self,
        connection: BulkConnection,
        size_bytes: int,
        scratch: memoryview,
        mapping: MirrorMapping | None,
        extents: Sequence[MirrorExtent],
    ) -> None:
        self._connection = connection
        self._left_bytes = size_bytes
        self._scratch = scratch
        self._mapping = mapping
        self._extents = extents
        self._unwritten = deque(() if mapping is None else map(mapping.view, extents))
        self._table = bytearray()

    def write(self, parts: Iterable[Buffer]) -> None:
        """Append bytes from host memory."""
        for piece in _pieces(parts, self._scratch):
            self._add_checksum(piece)
            self._copy(piece)

    def write_from_gpu(self, sources: Sequence[Tensor], sums: Tensor | None) -> None:
        """Append tensors as `DeviceReader` reads them. `sums` is their `sum_columns`, if the GPU has taken it."""
        reader, mapping = DeviceReader(sources), self._mapping
        if sums is not None:
            (row,) = DeviceReader([sums]).chunks()
            self._table += _PIECE.pack(reader.size_bytes, zlib.crc32(row), True)
        if mapping is None or not mapping.pin(self._extents, reader.device):
            for chunk in reader.chunks():
                if sums is None:
                    self._add_checksum(chunk)
                self._copy(chunk)
            return
        views = self._advance(reader.size_bytes)
        try:
            reader.read_into(views)
        except RuntimeError:
            mapping.has_unfinished_copy = True
            raise
        if sums is None:
            for view in views:
                self._add_checksum(view)

    def finish(self) -> None:
        """Send the checksums, upon which the agent stores the entry."""
        if self._left_bytes:
            raise ValueError(f"an entry has {self._left_bytes} bytes less than announced")
        self._connection.send_frame(bytes(self._table))

    def _add_checksum(self, piece: memoryview) -> None:
        self._table += _PIECE.pack(len(piece), checksum(piece), False)

    def _copy(self, piece: memoryview) -> None:
        views = self._advance(len(piece))
        if self._mapping is None:
            self._connection.send(piece)
        for view in views:
            copy_bytes(view, piece)
            piece = piece[len(view) :]

    def _advance(self, size_bytes: int) -> list[memoryview]:
        """Count the next bytes as written, and return their shared memory, if there is any."""
        if self._connection.aborted:  # the caller may be about to free the parts
            raise ConnectionAbortedError("the connection is closed")
        if size_bytes > self._left_bytes:
            raise ValueError("an entry has more bytes than announced")
        self._left_bytes -= size_bytes
        views = []
        while size_bytes and self._mapping is not None:
            view = self._unwritten.popleft()
            if len(view) > size_bytes:
                self._unwritten.appendleft(view[size_bytes:])
            views.append(view[:size_bytes])
            size_bytes -= len(views[-1])
        return views


def copy_bytes(target: memoryview, source: memoryview) -> None:
    """Fill `target` from the start of `source`. Unlike an assignment, this releases the GIL."""
    ctypes.memmove(address_of(target), address_of(source), len(target))


def is_intact(data: memoryview, table: bytes) -> bool:
    """Return whether a body's bytes match its frame of checksums."""
    start = 0
    if len(table) % _PIECE.size:
        return False
    for length, expected, is_summed in _PIECE.iter_unpack(table):
        piece = data[start : start + length]
        if len(piece) < length or (_crc_of_columns(piece) if is_summed else checksum(piece)) != expected:
            return False
        start += length
    return start == len(data)


def _crc_of_columns(piece: memoryview) -> int | None:
    if not piece or len(piece) % ROW_BYTES:
        return None
    sums = torch.empty(ROW_BYTES, dtype=torch.uint8, device="cpu")
    sum_columns(torch.frombuffer(piece, dtype=torch.uint8), sums)
    return zlib.crc32(memory_of(sums))


def new_buffer(size_bytes: int) -> memoryview:
    """Return writable memory. Unlike a bytearray, a large one takes no pages until they are written."""
    if size_bytes < GATHER_BYTES:
        return memoryview(bytearray(size_bytes))
    return memoryview(mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))


def _pieces(parts: Iterable[Buffer], scratch: memoryview) -> Iterator[memoryview]:
    """Yield the bytes of `parts`. Each part is consumed before the next one is requested."""
    filled = 0
    for part in parts:
        view = memoryview(part)
        if view.nbytes == 0:
            continue
        view = view.cast("B")
        if len(view) >= _SMALL_BYTES and not view.readonly:  # the checksum needs a writable buffer
            if filled:
                yield scratch[:filled]
                filled = 0
            yield from (view[start : start + PIECE_BYTES] for start in range(0, len(view), PIECE_BYTES))
            continue
        while len(view):
            count = min(len(view), len(scratch) - filled)
            scratch[filled : filled + count] = view[:count]
            view, filled = view[count:], filled + count
            if filled == len(scratch):
                yield scratch
                filled = 0
    if filled:
        yield scratch[:filled]
