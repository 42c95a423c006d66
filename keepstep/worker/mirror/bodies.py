"""Sends and receives the body of a mirror entry, with end-to-end checksums (`keepstep.wire.mirrors`).

A body is checksummed in pieces, each just before it is sent, while it is in the CPU's cache. Large buffers go
to the socket without a copy, and small ones are first gathered into one piece.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import TypeAlias

from keepstep.wire.bulk import BulkConnection
from keepstep.wire.mirrors import MirrorEntry
from keepstep.worker.tensors.checksum import BLOCK_BYTES, checksum

Buffer: TypeAlias = bytes | bytearray | memoryview

PIECE_BYTES = 16 * BLOCK_BYTES
GATHER_BYTES = 4 * BLOCK_BYTES
_SMALL_BYTES = 128 << 10
_PIECE = struct.Struct(">II")  # length, checksum


def description_checksum(entry: MirrorEntry) -> int:
    """Return the value for `entry.checksum`."""
    return zlib.crc32(entry.meta, zlib.crc32(f"{entry.size_bytes} {entry.step} {entry.key}".encode()))


def send_body(
    connection: BulkConnection, parts: Iterable[Buffer], size_bytes: int, scratch: memoryview
) -> None:
    """Send the concatenation of `parts`. Raises ValueError, leaving it incomplete, if its size is wrong."""
    table, left = bytearray(), size_bytes
    for piece in _pieces(parts, scratch):
        left -= len(piece)
        if left < 0:
            break
        table += _PIECE.pack(len(piece), checksum(piece))
        connection.send(piece)
    if left:
        raise ValueError(f"the parts of an entry do not have the announced {size_bytes} bytes")
    connection.send_frame(bytes(table))


def receive_body(connection: BulkConnection, into: memoryview) -> bool:
    """Fill `into` with a body. Return whether it matches its checksums."""
    connection.receive_into(into)
    table, start = connection.receive_frame(), 0
    if len(table) % _PIECE.size:
        return False
    for length, expected in _PIECE.iter_unpack(table):
        if start + length > len(into) or checksum(into[start : start + length]) != expected:
            return False
        start += length
    return start == len(into)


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
