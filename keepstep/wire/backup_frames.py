"""Binary frames that send a state record to its backup node and acknowledge it.

A record is sent as a delta against the previous one on the same connection. The two are aligned at their
ends, because the part of a record that varies in size is its header.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.errors import WireError
from keepstep.wire.chunks import Chunk
from keepstep.wire.transport.framing import MAX_FRAME_BYTES

MAX_RECORD_BYTES = MAX_FRAME_BYTES // 2
KINDS = ("start", "gate")

# sequence, rank, generation, kind, has a lineage, step, lineage, total length, CRC-32, number of ranges
_HEAD = struct.Struct(">QIIBBQ16sIII")
_RANGE = struct.Struct(">II")  # start and end offsets in the record
_ACK = struct.Struct(">QB")
ACK_BYTES = _ACK.size
_MIN_BLOCK_BYTES, _MAX_BLOCKS = 512, 512

Ranges = Sequence[tuple[int, int]]


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordSent:
    """A state record in transit. `sequence` counts per connection, and `generation` is the sender's."""

    sequence: int
    rank: int
    generation: int
    kind: str
    step: int
    lineage: str
    payload: bytes
    chunks: tuple[Chunk, ...] = ()  # on the backup node, keeps the listed chunks alive


def changed_ranges(old: bytes, new: bytes) -> list[tuple[int, int]]:
    """Return the block ranges of `new` that differ from `old` when both are aligned at their ends."""
    size = len(new)
    block = max(_MIN_BLOCK_BYTES, -(-size // _MAX_BLOCKS))
    shift = len(old) - size
    found: list[tuple[int, int]] = []
    before, after = memoryview(old), memoryview(new)
    end = size
    while end > 0:
        begin = max(0, end - block)
        if begin + shift < 0 or after[begin:end] != before[begin + shift : end + shift]:
            if found and found[-1][0] == end:
                found[-1] = (begin, found[-1][1])
            else:
                found.append((begin, end))
        end = begin
    found.reverse()
    return found


def pack_record(record: RecordSent, before: bytes) -> bytes:
    """Encode a record. `before` is the previous payload on this connection, or b"" for the first."""
    payload = record.payload
    ranges = changed_ranges(before, payload) if before else [(0, len(payload))]
    head = _HEAD.pack(
        record.sequence,
        record.rank,
        record.generation,
        KINDS.index(record.kind),
        bool(record.lineage),
        record.step,
        bytes.fromhex(record.lineage),
        len(payload),
        zlib.crc32(payload),
        len(ranges),
    )
    spans = [_RANGE.pack(begin, end) for begin, end in ranges]
    return b"".join((head, *spans, *[payload[begin:end] for begin, end in ranges]))


def unpack_record(data: bytes, before: bytes) -> RecordSent:
    """Decode the result of `pack_record`. Raises WireError for any malformed input."""
    try:
        sequence, rank, generation, kind, has_lineage, step, lineage, size, crc, count = _HEAD.unpack_from(
            data
        )
        if size > MAX_RECORD_BYTES:
            raise WireError(f"a record of {size} bytes is larger than the limit of {MAX_RECORD_BYTES}")
        at = _HEAD.size + count * _RANGE.size
        if at > len(data) or kind >= len(KINDS):
            raise WireError("a state record's frame is malformed")
        ranges = [_RANGE.unpack_from(data, _HEAD.size + n * _RANGE.size) for n in range(count)]
        payload = _patched(before, size, ranges, memoryview(data)[at:])
    except struct.error:
        raise WireError("a state record's frame is truncated") from None
    if zlib.crc32(payload) != crc:
        raise WireError(f"a state record of rank {rank} has the wrong checksum")
    return RecordSent(
        sequence=sequence,
        rank=rank,
        generation=generation,
        kind=KINDS[kind],
        step=step,
        lineage=lineage.hex() if has_lineage else "",
        payload=payload,
    )


def _patched(before: bytes, size: int, ranges: Ranges, literal: memoryview) -> bytes:
    """Return `before`, aligned at its end, with `ranges` replaced by the bytes in `literal`."""
    shift, at, taken = len(before) - size, 0, 0
    parts: list[bytes | memoryview] = []
    for begin, end in [*ranges, (size, size)]:
        if not at <= begin <= end <= size or (begin > at and at + shift < 0):
            raise WireError("a state record's frame has ranges that are out of order or out of bounds")
        if begin > at:
            parts.append(memoryview(before)[at + shift : begin + shift])
        parts.append(literal[taken : taken + end - begin])
        taken += end - begin
        at = end
    if taken != len(literal):
        raise WireError("the length of a state record's frame does not match its ranges")
    return b"".join(parts)


def pack_ack(sequence: int, kept: bool) -> bytes:
    """Encode an acknowledgement. `kept` is False if the backup node did not store the record."""
    return _ACK.pack(sequence, kept)


def unpack_ack(data: bytes) -> tuple[int, bool]:
    """Decode an acknowledgement into (sequence, kept). Raises WireError."""
    if len(data) != ACK_BYTES:
        raise WireError(f"an acknowledgement has {ACK_BYTES} bytes, not {len(data)}")
    sequence, kept = _ACK.unpack(data)
    return sequence, bool(kept)
