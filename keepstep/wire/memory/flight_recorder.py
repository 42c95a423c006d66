"""A shared-memory ring buffer with the latest collectives of each of a worker's process groups.

The worker writes an entry when it enters a collective and one word when it sees the collective finish. The
agent can read at any time without locking, even after SIGKILL or SIGSTOP. An entry without an end time may
have finished anyway, because completion is recorded only when the work is waited for.
"""

from __future__ import annotations

import hashlib
import mmap
import os
import struct
import time
from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.errors import WireError

KEPT_CALLS = 100
MAX_GROUPS = 256
LABEL_BYTES = 192
_LISTED_RANKS = 32

# Operations by code. The last ones are point-to-point and have no group-wide sequence number.
OPERATIONS = (
    "other",
    "allreduce",
    "allreduce_coalesced",
    "reduce",
    "broadcast",
    "barrier",
    "allgather",
    "allgather_coalesced",
    "gather",
    "all_gather_single",
    "_allgather_base",
    "all_gather_single_coalesced",
    "allgather_into_tensor_coalesced",
    "reduce_scatter",
    "reduce_scatter_single",
    "_reduce_scatter_base",
    "reduce_scatter_single_coalesced",
    "reduce_scatter_tensor_coalesced",
    "scatter",
    "all_to_all_single",
    "alltoall_base",
    "alltoall",
    "send",
    "recv",
    "recv_anysource",
)
CODES = {name: code for code, name in enumerate(OPERATIONS)}
FIRST_P2P_CODE = CODES["send"]

_MAGIC = 0x3167_6E69_7270_656B  # "keprng1"; the last character is the layout version
_WORD_MAGIC, _WORD_WORKER, _WORD_GROUPS = 0, 1, 2

_SLOTS = 128  # a power of two above KEPT_CALLS, so that indexing is a single AND
_MASK = _SLOTS - 1
# An entry: generation and code, bytes, start time, end time (0 if unknown), sequence number, position.
_ENTRY = struct.Struct("6Q")  # native layout, so that each word is one aligned store
_ENTRY_WORDS = 6
_ENDED_AT = 3
_POSITION_AT = 5
_FAILED = 1 << 63

_SECTION_HEAD = struct.Struct("=16sQQQ")  # identity, size, rank in the group, label length
_SECTION_HEAD_BYTES = 256
assert _SECTION_HEAD.size + LABEL_BYTES <= _SECTION_HEAD_BYTES
_SECTION_BYTES = _SECTION_HEAD_BYTES + _SLOTS * _ENTRY.size


@dataclass(frozen=True, slots=True)
class RecordedCall:
    """One collective. `sequence` counts from 1 per group and generation.

    `ended_ns` is 0 until completion is seen. For a send or receive, `peer` is the other rank within the group
    and `sequence` is that of the preceding collective. For a collective, `peer` is None.
    """

    sequence: int
    operation: str
    bytes: int
    generation: int
    entered_ns: int
    ended_ns: int
    failed: bool = False
    peer: int | None = None


@dataclass(frozen=True, slots=True)
class GroupLog:
    """One worker's calls in one group, oldest first. `identity` is the same on every member."""

    identity: str
    label: str
    size: int
    group_rank: int
    calls: tuple[RecordedCall, ...]

    def entered(self, generation: int) -> int:
        """Return how many collectives the worker has entered in that generation."""
        counts = [call.sequence for call in self.calls if call.generation == generation]
        return max(counts, default=0)


def flight_recorder_path(segment_path: str) -> str:
    """Return the path of the flight recorder that belongs to a worker's segment."""
    return os.path.splitext(segment_path)[0] + ".ring"


def group_label(ranks: Sequence[int], ordinal: int) -> str:
    """Return a group's display name, such as "0-1-2-3". A second group with the same ranks ends in "#1"."""
    text = "-".join(map(str, ranks[:_LISTED_RANKS]))
    if len(ranks) > _LISTED_RANKS:
        text = f"{ranks[0]}-{ranks[1]}-...-{ranks[-1]} ({len(ranks)} ranks)"
    return f"{text}#{ordinal}" if ordinal else text


# ---- writing ----


class GroupRecorder:
    """The ring buffer of one group. Recording takes well under a microsecond and validates nothing."""

    __slots__ = ("_buffer", "_entries_at", "_generation", "_position", "_section_at", "_sequence", "_words")

    def __init__(self, buffer: memoryview, words: memoryview, section_at: int) -> None:
        self._buffer = buffer
        self._words = words
        self._section_at = section_at
        self._entries_at = section_at + _SECTION_HEAD_BYTES
        self._position = 0
        self._sequence = 0
        self._generation = 0

    def begin(self, generation: int, key: str, label: str, size: int, group_rank: int) -> None:
        """Start a new generation. Sequence numbers restart and older entries are kept."""
        text = label.encode("utf-8", "replace")[:LABEL_BYTES]
        identity = hashlib.blake2b(key.encode(), digest_size=16).digest()
        head = _SECTION_HEAD.pack(identity, size, group_rank, len(text))
        at = self._section_at
        self._buffer[at : at + len(head)] = head
        self._buffer[at + len(head) : at + len(head) + len(text)] = text
        self._sequence = 0
        self._generation = generation << 32

    def enter(self, code: int, byte_count: int, peer: int = 0) -> int:
        """Record the start of a collective and return its position, for `ended` and `failed`."""
        self._position = position = self._position + 1
        if code < FIRST_P2P_CODE:
            self._sequence += 1
        else:
            code |= (peer + 1) << 8
        at = self._entries_at + (position & _MASK) * _ENTRY.size
        _ENTRY.pack_into(
            self._buffer,
            at,
            self._generation | code,
            byte_count,
            time.monotonic_ns(),
            0,
            self._sequence,
            position,
        )
        return position

    def ended(self, position: int) -> None:
        """Record that a collective succeeded."""
        at = (self._entries_at >> 3) + (position & _MASK) * _ENTRY_WORDS
        if self._words[at + _POSITION_AT] == position:
            self._words[at + _ENDED_AT] = time.monotonic_ns()

    def failed(self, position: int) -> None:
        """Record that a collective failed, for example because a peer disconnected."""
        at = (self._entries_at >> 3) + (position & _MASK) * _ENTRY_WORDS
        if self._words[at + _POSITION_AT] == position:
            self._words[at + _ENDED_AT] = time.monotonic_ns() | _FAILED


class FlightRecorder:
    """The flight recorder file. The worker calls `create` and the agent calls `open`."""

    def __init__(self, descriptor: int, size: int) -> None:
        self._descriptor = descriptor
        self._map = mmap.mmap(descriptor, size)
        self._bytes = memoryview(self._map)
        self._words = self._bytes.cast("Q")

    @classmethod
    def create(cls, path: str, worker: int) -> FlightRecorder:
        """Create or truncate the file, readable only by its owner. Raises OSError."""
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            size = mmap.PAGESIZE + MAX_GROUPS * _SECTION_BYTES
            os.ftruncate(descriptor, size)
            os.posix_fallocate(descriptor, 0, mmap.PAGESIZE)  # if full, fail now instead of with SIGBUS later
            recorder = cls(descriptor, size)
        except BaseException:
            os.close(descriptor)
            raise
        recorder._words[_WORD_WORKER] = worker
        recorder._words[_WORD_MAGIC] = _MAGIC
        return recorder

    @classmethod
    def open(cls, path: str) -> FlightRecorder:
        """Map an existing file. Raises OSError, or WireError if its format or version is wrong."""
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            size = os.fstat(descriptor).st_size
            magic = os.pread(descriptor, 8, 0)
            if size != mmap.PAGESIZE + MAX_GROUPS * _SECTION_BYTES or magic != struct.pack("=Q", _MAGIC):
                raise WireError(f"{path}: not a flight recorder of this version of Keepstep")
            return cls(descriptor, size)
        except BaseException:
            os.close(descriptor)
            raise

    def add_group(self) -> GroupRecorder | None:
        """Allocate a ring buffer for a group. Return None if there is no room, leaving the group unrecorded."""
        number = self._words[_WORD_GROUPS]
        if number >= MAX_GROUPS:
            return None
        at = mmap.PAGESIZE + number * _SECTION_BYTES
        try:
            os.posix_fallocate(self._descriptor, at, _SECTION_BYTES)
        except OSError:
            return None
        self._words[_WORD_GROUPS] = number + 1
        return GroupRecorder(self._bytes, self._words, at)

    def copy(self) -> bytes:
        """Return a raw snapshot, which `read` can parse later."""
        groups = min(self._words[_WORD_GROUPS], MAX_GROUPS)
        return bytes(self._bytes[: mmap.PAGESIZE + groups * _SECTION_BYTES])

    def close(self) -> None:
        """Unmap the file. Groups that are still recording keep the memory mapped until they are released."""
        if self._descriptor < 0:
            return
        os.close(self._descriptor)
        self._descriptor = -1
        try:
            self._words.release()
            self._bytes.release()
            self._map.close()
        except BufferError:
            pass


# ---- reading ----


def read(snapshot: bytes) -> list[GroupLog]:
    """Parse a snapshot into groups with their last KEPT_CALLS calls. Corrupt data never raises."""
    sections = (len(snapshot) - mmap.PAGESIZE) // _SECTION_BYTES
    logs = [_read_section(snapshot, mmap.PAGESIZE + n * _SECTION_BYTES) for n in range(max(0, sections))]
    return [log for log in logs if log.size]  # size 0: allocated but never connected


def waited_ns(snapshot: bytes, now_ns: int) -> int:
    """Return how long the latest call in any group has been running, or how long it ran before it failed.

    Returns 0 if it succeeded or there is none.
    """
    newest, ended = 0, 0
    for at in range(mmap.PAGESIZE + _SECTION_HEAD_BYTES, len(snapshot), _SECTION_BYTES):
        for _, _, entered, end, _, position in _ENTRY.iter_unpack(snapshot[at : at + _SLOTS * _ENTRY.size]):
            if position and entered > newest:
                newest, ended = entered, end
    if ended & _FAILED:
        return (ended & ~_FAILED) - newest
    return now_ns - newest if newest and not ended else 0


def _read_section(snapshot: bytes, at: int) -> GroupLog:
    identity, size, group_rank, length = _SECTION_HEAD.unpack_from(snapshot, at)
    label_at = at + _SECTION_HEAD.size
    label = snapshot[label_at : label_at + min(length, LABEL_BYTES)].decode("utf-8", "replace")
    entries_at = at + _SECTION_HEAD_BYTES
    entries = sorted(
        (
            entry
            for entry in _ENTRY.iter_unpack(snapshot[entries_at : entries_at + _SLOTS * _ENTRY.size])
            if entry[_POSITION_AT]
        ),
        key=lambda entry: entry[_POSITION_AT],
    )
    return GroupLog(identity.hex(), label, size, group_rank, tuple(map(_call, entries[-KEPT_CALLS:])))


def _call(entry: tuple[int, ...]) -> RecordedCall:
    packed, byte_count, entered_ns, ended_ns, sequence, _ = entry
    code = packed & 0xFF
    peer = (packed >> 8 & 0xFFFFFF) - 1
    return RecordedCall(
        sequence=sequence,
        operation=OPERATIONS[code] if code < len(OPERATIONS) else "other",
        bytes=byte_count,
        generation=packed >> 32,
        entered_ns=entered_ns,
        ended_ns=ended_ns & ~_FAILED,
        failed=bool(ended_ns & _FAILED),
        peer=peer if code >= FIRST_P2P_CODE else None,
    )
