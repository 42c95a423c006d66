"""A worker's shared-memory segment, with counters and state records that outlive its process.

The worker writes and its agent reads, without locking. Every completed write stays readable after SIGKILL or
SIGSTOP. A state record of kind "start" is taken at the start of a step, and one of kind "gate" at its commit
barrier.
"""

from __future__ import annotations

import enum
import math
import mmap
import os
import struct
import sys
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType

from keepstep.core.overhead import OverheadTimed
from keepstep.core.timeouts import Workload
from keepstep.core.worker.settings import WORKER_DEFAULTS
from keepstep.core.worker.standstill import CollectiveActivity
from keepstep.errors import WireError
from keepstep.wire.chunks import ChunkArea

DEFAULT_RECORD_BYTES = WORKER_DEFAULTS.record_bytes
MAX_RECORD_BYTES = 8 << 20  # must fit into one message as base64

# Recovery may need any of start(T), gate(T), start(T+1) and gate(T+1). Writes go to a fifth slot, so that a
# crash during a write loses none of the four.
KEPT_RECORDS = 4
RECORD_SLOTS = KEPT_RECORDS + 1

_MAGIC = 0x3267_6170_7065_656B  # "keeppag2"; the last character is the layout version
_ALIGN = mmap.PAGESIZE
_SLOTS_AT = _ALIGN  # the first memory page holds the header and the counters
_GROWTH_BYTES = 64 << 10

# Indices of the header's 8-byte words. Each counter is written by one aligned store, so reads are never torn.
_WORD_MAGIC, _WORD_WORKER, _WORD_RECORD_BYTES = 0, 1, 2
_WORD_STEP, _WORD_PUBLISHED, _WORD_GENERATION, _WORD_COLLECTIVES, _WORD_PHASE, _WORD_SINCE = range(8, 14)
_WORD_EXIT, _WORD_FINISHED = 14, 15
_NO_EXIT = 0xFFFF_FFFF_FFFF_FFFF
# The low half of the exit word, which the C library's `putw` can write during process exit.
EXIT_STATUS_AT = 8 * _WORD_EXIT + (0 if sys.byteorder == "little" else 4)
# Two words for the node-local commit barrier (keepstep.worker.groups.barriers).
BARRIER_WORDS = (16, 17)
_WORD_LOOP_EXIT = 23
# Totals for metrics: steps and their ns, commit barriers and their ns, size of the latest record.
_WORD_STEPS_TIMED, _WORD_STEPS_NS, _WORD_GATES, _WORD_GATES_NS, _WORD_RECORD_SIZE = range(24, 29)
_WORD_SETUP_NS, _WORD_NCCL_SETUP_NS = 38, 39
_WORD_STATE_BYTES, _WORD_STARTUP_NS, _WORD_INHERITED_STEP_NS = range(40, 43)
_WORD_OVERDUE_MS, _WORD_STALLED_MS = 43, 45
_WORD_HEARTBEAT_NS, _WORD_WAIT, _WORD_USES_GPU, _WORD_TIMEOUT_EFFECT = range(46, 50)
# For `standstill.py`. Generations are stored plus one, so that 0 means none.
_WORD_NCCL_GENERATION, _WORD_PAUSED_GENERATION, _WORD_PAUSED_UNTIL_NS = range(50, 53)
_WORD_SAMPLED_NS, _WORD_CHANGED_NS, _WORD_QUIET_NS = range(53, 56)
# Totals of the steps whose overhead was measured: their number, their ns, and then the ns of each cause.
_WORD_MEASURED_STEPS, _WORD_MEASURED_NS, _WORD_OVERHEAD_NS = range(64, 67)
# A ring buffer of this rank's compute time in its latest steps, in ns (0 if not known yet).
_WORD_COMPUTED, _COMPUTED = 128, 128
# The rest of the first 4 KiB holds the current step's values, after their length and the CRC of lineage and values.
_VALUES_HEAD = struct.Struct("<II")
_VALUES_AT = 8 * (_WORD_COMPUTED + _COMPUTED)
_VALUES_END = 4096

# Slot layout: the sequence number (one word, 0 while invalid), this header, the CRC of payload and header,
# the payload.
_SLOT_HEAD = struct.Struct("<QQBB16sI")  # sequence again, step, kind, has a lineage, lineage, payload length
_SLOT_CRC = struct.Struct("<I")
_HEAD_AT = 8
_CRC_AT = _HEAD_AT + _SLOT_HEAD.size
_PAYLOAD_AT = 64
assert _CRC_AT + _SLOT_CRC.size <= _PAYLOAD_AT

_KINDS = ("start", "gate")


class Phase(enum.IntEnum):
    """The phase of the worker's main thread. GATE is the commit barrier and PARKED means idle."""

    SETUP = 0
    STEP = 1
    GATE = 2
    UPDATE = 3
    BLOCK_END = 4
    BETWEEN = 5
    ASIDE = 6
    WAITING = 7
    PARKED = 8
    DONE = 9


class WaitsFor(enum.IntEnum):
    """What holds a rank up. With PEERS its host waits, and with COLLECTIVE its GPU."""

    NOTHING = 0
    PEERS = 1
    COLLECTIVE = 2
    KERNEL = 3


class OverheadCause(enum.IntEnum):
    """The kinds of work with which Keepstep delays a step."""

    SNAPSHOT = 0
    MIRROR = 1
    DRILL = 2
    COLLECTIVE = 3


@dataclass(frozen=True, slots=True)
class RankWait:
    """A rank's current wait, and how long nothing has advanced in it."""

    waits_for: WaitsFor = WaitsFor.NOTHING
    stalled_s: float = 0.0


@dataclass(frozen=True, slots=True)
class StateRecord:
    """A complete state record. `sequence` increases with every write; `lineage` is 32 hex digits or empty."""

    kind: str
    step: int
    lineage: str
    payload: bytes
    sequence: int


@dataclass(frozen=True, slots=True)
class Totals:
    """A worker's cumulative step and commit barrier timings, for metrics."""

    steps: int
    steps_s: float
    gates: int
    gates_s: float
    record_bytes: int


def segment_path(folder: Path, worker: int | str) -> Path:
    """Return the file of a worker's segment in its node's folder."""
    return folder / f"worker-{worker}.page"


class WorkerSegment:
    """The mapped segment. It supports one writing thread in one process and any number of readers."""

    def __init__(self, path: str, descriptor: int, size: int) -> None:
        self.path = path
        self._descriptor = descriptor
        self._map = mmap.mmap(descriptor, size)
        self._bytes = memoryview(self._map)
        self._words = self._bytes.cast("Q")  # unlike struct, this stores a word in one instruction
        self.worker = self._words[_WORD_WORKER]
        self.record_bytes = self._words[_WORD_RECORD_BYTES]
        self._slots = _slot_offsets(self.record_bytes)
        self.chunks = ChunkArea(descriptor, size)
        self._reserved = [0] * RECORD_SLOTS
        # The payload that this process wrote to each slot.
        self._payloads: list[bytes | None] = [None] * RECORD_SLOTS
        self._last_crc: tuple[bytes, int] = (b"", 0)  # a payload and its CRC
        self._kept: dict[tuple[str, int, str], int] | None = None  # key -> slot, oldest first
        self._sequence = 0

    @classmethod
    def create(cls, path: str, worker: int, record_bytes: int = DEFAULT_RECORD_BYTES) -> WorkerSegment:
        """Create the file, readable only by its owner. Memory is allocated as it is used.

        Raises FileExistsError, or ValueError if `record_bytes` is not positive.
        """
        if record_bytes <= 0:
            raise ValueError(f"record_bytes must be positive, not {record_bytes}")
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            size = _file_bytes(record_bytes)
            os.ftruncate(descriptor, size)
            os.posix_fallocate(descriptor, 0, _SLOTS_AT)  # if full, fail now instead of with SIGBUS later
            head = struct.pack("=QQ", worker, record_bytes)
            os.pwrite(descriptor, head, 8 * _WORD_WORKER)
            os.pwrite(descriptor, struct.pack("=Q", _NO_EXIT), 8 * _WORD_EXIT)
            # Written last: marks the file as valid.
            os.pwrite(descriptor, struct.pack("=Q", _MAGIC), 8 * _WORD_MAGIC)
            return cls(path, descriptor, size)
        except BaseException:
            os.close(descriptor)
            os.unlink(path)
            raise

    @classmethod
    def open(cls, path: str, opener: Callable[[str, int], int] = os.open) -> WorkerSegment:
        """Map an existing segment. Raises OSError, or WireError if its format or version is wrong."""
        descriptor = opener(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            size = os.fstat(descriptor).st_size
            head = os.pread(descriptor, 24, 0)
            if len(head) < 24:
                raise WireError(f"{path}: {size} bytes are too few for a shared-memory segment")
            magic, _, record_bytes = struct.unpack("=QQQ", head)
            if magic != _MAGIC:
                raise WireError(f"{path}: not a shared-memory segment of this version of Keepstep")
            if size < _file_bytes(record_bytes):
                raise WireError(
                    f"{path}: the size of {size} bytes does not match the record limit of {record_bytes} "
                    "bytes"
                )
            return cls(path, descriptor, _file_bytes(record_bytes))
        except BaseException:
            os.close(descriptor)
            raise

    def fileno(self) -> int:
        """Return the descriptor, which stays valid if a cleanup removes `path`."""
        return self._descriptor

    @property
    def open_path(self) -> str:
        """A name for the file that is valid in this process even if a cleanup has removed `path`."""
        return f"/proc/self/fd/{self._descriptor}"

    def close(self) -> None:
        """Unmap the segment. Its creator is responsible for removing the file."""
        if self._descriptor < 0:
            return
        self._words.release()
        self._bytes.release()
        self._map.close()
        os.close(self._descriptor)
        self._descriptor = -1

    def __enter__(self) -> WorkerSegment:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # ---- counters -----------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """Committed steps."""
        return self._words[_WORD_STEP]

    @step.setter
    def step(self, value: int) -> None:
        self._words[_WORD_STEP] = value

    @property
    def published(self) -> int:
        """The newest step that all ranks are known to hold."""
        return self._words[_WORD_PUBLISHED]

    @published.setter
    def published(self, value: int) -> None:
        self._words[_WORD_PUBLISHED] = value

    @property
    def generation(self) -> int:
        """The worker's current generation."""
        return self._words[_WORD_GENERATION]

    @generation.setter
    def generation(self, value: int) -> None:
        self._words[_WORD_GENERATION] = value

    @property
    def collectives(self) -> int:
        """Collectives entered so far."""
        return self._words[_WORD_COLLECTIVES]

    @collectives.setter
    def collectives(self, value: int) -> None:
        self._words[_WORD_COLLECTIVES] = value

    @property
    def phase(self) -> Phase:
        """The phase of the worker's main thread."""
        return Phase(self._words[_WORD_PHASE])

    @phase.setter
    def phase(self, value: Phase) -> None:
        self._words[_WORD_PHASE] = value

    @property
    def phase_since_ns(self) -> int:
        """When the phase began, on CLOCK_MONOTONIC, which all processes of a machine share."""
        return self._words[_WORD_SINCE]

    @phase_since_ns.setter
    def phase_since_ns(self, value: int) -> None:
        self._words[_WORD_SINCE] = value

    def enter(self, phase: Phase) -> None:
        """Enter a phase and record the current time."""
        words = self._words
        # Written first, so that a reader does not see a new phase with an old time. AArch64 may reorder the
        # stores for an instant. That is harmless while a timeout takes effect only after two polls have agreed.
        words[_WORD_SINCE] = time.monotonic_ns()
        words[_WORD_PHASE] = phase

    def count_step(self, spent_ns: int, computed_ns: int) -> None:
        """Count a step that took `spent_ns`, of which `computed_ns` was not spent waiting."""
        words = self._words
        words[_WORD_COMPUTED + words[_WORD_STEPS_TIMED] % _COMPUTED] = computed_ns
        words[_WORD_STEPS_NS] += spent_ns
        words[_WORD_STEPS_TIMED] += 1

    def count_barrier(self, spent_ns: int) -> None:
        """Count a successful commit barrier. `spent_ns` covers writing the state record and waiting."""
        words = self._words
        words[_WORD_GATES_NS] += spent_ns
        words[_WORD_GATES] += 1

    def count_overhead(self, spent_ns: int, by_cause_ns: list[int]) -> None:
        """Count a step that took `spent_ns`, with Keepstep's time in it for each `OverheadCause`."""
        words = self._words
        words[_WORD_MEASURED_NS] += spent_ns
        for word, cause_ns in enumerate(by_cause_ns, _WORD_OVERHEAD_NS):
            words[word] += cause_ns
        words[_WORD_MEASURED_STEPS] += 1

    def overhead(self) -> OverheadTimed:
        """Return the totals of `count_overhead`."""
        words = self._words
        return OverheadTimed(
            steps=words[_WORD_MEASURED_STEPS],
            steps_s=words[_WORD_MEASURED_NS] / 1e9,
            snapshot_s=words[_WORD_OVERHEAD_NS + OverheadCause.SNAPSHOT] / 1e9,
            mirror_s=words[_WORD_OVERHEAD_NS + OverheadCause.MIRROR] / 1e9,
            drill_s=words[_WORD_OVERHEAD_NS + OverheadCause.DRILL] / 1e9,
            collective_s=words[_WORD_OVERHEAD_NS + OverheadCause.COLLECTIVE] / 1e9,
        )

    def count_record(self, size_bytes: int) -> None:
        """Set the size of the latest state record."""
        self._words[_WORD_RECORD_SIZE] = size_bytes

    def sums(self) -> Totals:
        """Return the cumulative timings."""
        words = self._words
        return Totals(
            steps=words[_WORD_STEPS_TIMED],
            steps_s=words[_WORD_STEPS_NS] / 1e9,
            gates=words[_WORD_GATES],
            gates_s=words[_WORD_GATES_NS] / 1e9,
            record_bytes=words[_WORD_RECORD_SIZE],
        )

    @property
    def workload(self) -> Workload:
        """The workload that timeouts scale with. An assigned step time applies until this worker has timed a
        step.
        """
        words, sums = self._words, self.sums()
        return Workload(
            step_s=sums.steps_s / sums.steps if sums.steps else words[_WORD_INHERITED_STEP_NS] / 1e9,
            state_bytes=words[_WORD_STATE_BYTES],
            startup_s=words[_WORD_STARTUP_NS] / 1e9,
            nccl_setup_s=words[_WORD_NCCL_SETUP_NS] / 1e9,
            setup_s=words[_WORD_SETUP_NS] / 1e9,
        )

    @workload.setter
    def workload(self, value: Workload) -> None:
        self._words[_WORD_INHERITED_STEP_NS] = int(value.step_s * 1e9)
        self._words[_WORD_STATE_BYTES] = value.state_bytes
        self._words[_WORD_STARTUP_NS] = int(value.startup_s * 1e9)
        self._words[_WORD_NCCL_SETUP_NS] = int(value.nccl_setup_s * 1e9)
        self._words[_WORD_SETUP_NS] = int(value.setup_s * 1e9)

    def computed_ns(self, steps: int) -> list[int]:
        """Return the compute time of each of the latest `steps` steps, up to 100."""
        end = self._words[_WORD_STEPS_TIMED]
        return [
            self._words[_WORD_COMPUTED + n % _COMPUTED] for n in range(max(0, end - min(steps, 100)), end)
        ]

    def write_step_values(self, lineage: str, data: bytes) -> None:
        """Replace the encoded `StepValues` with those of the step after `lineage`. Raises ValueError if too large."""
        entry = _VALUES_HEAD.pack(len(data), zlib.crc32(lineage.encode() + data)) + data
        self._bytes[_VALUES_AT:_VALUES_END][: len(entry)] = entry

    def step_values(self, lineage: str) -> bytes | None:
        """Return the data of the last `write_step_values`, unless that was for another lineage or is incomplete."""
        entry = bytes(self._bytes[_VALUES_AT:_VALUES_END])
        length, crc = _VALUES_HEAD.unpack_from(entry)
        data = entry[_VALUES_HEAD.size :][:length]
        return data if data and zlib.crc32(lineage.encode() + data) == crc else None

    # ---- exit ----

    @property
    def exit_status(self) -> int | None:
        """The exit status that the process wrote, or None if it wrote none, as when it is killed by a signal."""
        word = self._words[_WORD_EXIT]
        return None if word == _NO_EXIT else word & 0xFF

    @exit_status.setter
    def exit_status(self, status: int) -> None:
        self._words[_WORD_EXIT] = status & 0xFF

    @property
    def finished_step(self) -> int | None:
        """The total number of steps, once the worker has passed the final commit barrier."""
        return self._words[_WORD_FINISHED] - 1 if self._words[_WORD_FINISHED] else None

    @finished_step.setter
    def finished_step(self, step: int) -> None:
        self._words[_WORD_FINISHED] = step + 1

    @property
    def loop_exit_step(self) -> int | None:
        """Committed steps when the script left its training loop; None while it is in the loop."""
        stored = self._words[_WORD_LOOP_EXIT]
        return stored - 1 if stored else None

    @loop_exit_step.setter
    def loop_exit_step(self, value: int | None) -> None:
        self._words[_WORD_LOOP_EXIT] = 0 if value is None else value + 1

    @property
    def overdue_s(self) -> float:
        """The length of a process group's timeout that has passed, or 0."""
        return self._words[_WORD_OVERDUE_MS] / 1000

    @overdue_s.setter
    def overdue_s(self, value: float) -> None:
        self._words[_WORD_OVERDUE_MS] = math.ceil(1000 * value)

    @property
    def stalled_s(self) -> float:
        """How long the rank's communication has stood still. 0 below the `collective` timeout, or if it cannot retry."""
        return self._words[_WORD_STALLED_MS] / 1000

    @stalled_s.setter
    def stalled_s(self, value: float) -> None:
        self._words[_WORD_STALLED_MS] = math.ceil(1000 * value)

    @property
    def timeout_effect(self) -> int:
        """The `TimeoutEffect` of the overdue timeout."""
        return self._words[_WORD_TIMEOUT_EFFECT]

    @timeout_effect.setter
    def timeout_effect(self, value: int) -> None:
        self._words[_WORD_TIMEOUT_EFFECT] = value

    @property
    def wait(self) -> RankWait:
        """The rank's wait as of `heartbeat_ns`. Its fields share a word, so that they change together."""
        stalled_ms, waits_for = divmod(self._words[_WORD_WAIT], len(WaitsFor))
        return RankWait(WaitsFor(waits_for), stalled_ms / 1000)

    @wait.setter
    def wait(self, value: RankWait) -> None:
        self._words[_WORD_WAIT] = math.ceil(1000 * value.stalled_s) * len(WaitsFor) + value.waits_for

    @property
    def heartbeat_ns(self) -> int:
        """When a Python thread that wakes every second last ran, on CLOCK_MONOTONIC. 0 without that thread."""
        return self._words[_WORD_HEARTBEAT_NS]

    @heartbeat_ns.setter
    def heartbeat_ns(self, value: int) -> None:
        self._words[_WORD_HEARTBEAT_NS] = value

    @property
    def uses_gpu(self) -> bool:
        """Whether the worker's process groups have NCCL."""
        return bool(self._words[_WORD_USES_GPU])

    @uses_gpu.setter
    def uses_gpu(self, value: bool) -> None:
        self._words[_WORD_USES_GPU] = value

    # ---- the wait for a standstill --------------------------------------------------------------------

    @property
    def nccl_generation(self) -> int | None:
        """The oldest generation in which the worker has NCCL communicators. The agent clears it for a dead one."""
        stored = self._words[_WORD_NCCL_GENERATION]
        return stored - 1 if stored else None

    @nccl_generation.setter
    def nccl_generation(self, value: int | None) -> None:
        self._words[_WORD_NCCL_GENERATION] = 0 if value is None else value + 1

    def pause_launches(self, generation: int, until_s: float) -> None:
        """Ask the worker to launch no collective while `nccl_generation` is `generation`. Any process may call it."""
        self._words[_WORD_PAUSED_UNTIL_NS] = int(until_s * 1e9)
        self._words[_WORD_PAUSED_GENERATION] = generation + 1

    def are_launches_paused(self) -> bool:
        """Return whether a request of `pause_launches` is in force."""
        words = self._words
        is_meant = words[_WORD_PAUSED_GENERATION] == words[_WORD_NCCL_GENERATION]
        return is_meant and time.monotonic_ns() < words[_WORD_PAUSED_UNTIL_NS]

    @property
    def collective_activity(self) -> CollectiveActivity:
        """The worker's latest sample. `sampled_s` is read first and written last, so no other field is older."""
        words = self._words
        return CollectiveActivity(
            sampled_s=words[_WORD_SAMPLED_NS] / 1e9,
            changed_s=words[_WORD_CHANGED_NS] / 1e9,
            quiet_s=words[_WORD_QUIET_NS] / 1e9,
        )

    @collective_activity.setter
    def collective_activity(self, value: CollectiveActivity) -> None:
        self._words[_WORD_CHANGED_NS] = int(value.changed_s * 1e9)
        self._words[_WORD_QUIET_NS] = int(value.quiet_s * 1e9)
        self._words[_WORD_SAMPLED_NS] = int(value.sampled_s * 1e9)

    # ---- records ------------------------------------------------------------------------------------

    def write_record(self, kind: str, step: int, lineage: str, payload: bytes) -> None:
        """Store a record, replacing one with the same kind, step and lineage, or else the oldest of four.

        Passing the same payload object again avoids copying and checksumming it.

        Raises:
            ValueError: If the kind is unknown, the lineage is malformed or the payload is too large.
            OSError: If shared memory is full.
        """
        if kind not in _KINDS:
            raise ValueError(f"record kind must be 'start' or 'gate', not {kind!r}")
        if len(lineage) not in (0, 32):
            raise ValueError(f"lineage must be 32 hex digits or empty, not {lineage!r}")
        length = len(payload)
        if length > self.record_bytes:
            raise ValueError(
                f"a record of {length} bytes does not fit: the limit is {self.record_bytes} bytes"
            )
        kept = self._kept
        if kept is None:
            kept = self._kept = self._scan_slots()

        taken, slot = kept.values(), 0
        while slot in taken:
            slot += 1
        base = self._slots[slot]
        if length > self._reserved[slot]:
            self._reserve(slot, length)
        sequence = self._sequence + 1
        tag = bytes.fromhex(lineage)
        head = _SLOT_HEAD.pack(sequence, step, _KINDS.index(kind), bool(lineage), tag, length)

        view = self._bytes
        self._words[base >> 3] = 0  # invalid from here ...
        if self._payloads[slot] is not payload:
            self._payloads[slot] = None
            view[base + _PAYLOAD_AT : base + _PAYLOAD_AT + length] = payload
            self._payloads[slot] = payload
        if self._last_crc[0] is not payload:
            self._last_crc = (payload, zlib.crc32(payload))
        crc = _SLOT_CRC.pack(zlib.crc32(head, self._last_crc[1]))
        view[base + _HEAD_AT : base + _CRC_AT + _SLOT_CRC.size] = head + crc
        self._words[base >> 3] = sequence  # ... to here; the CRC also covers a CPU that reorders stores
        self._sequence = sequence

        key = (kind, step, lineage)
        retired = kept.pop(key, None)
        if retired is None and len(kept) == KEPT_RECORDS:
            retired = kept.pop(next(iter(kept)))
        if retired is not None:
            self._words[self._slots[retired] >> 3] = 0
        kept[key] = slot

    def written_payloads(self) -> list[bytes]:
        """Return the payloads of the valid records that this process wrote, without reading the segment."""
        return [self._payloads[slot] or b"" for slot in (self._kept or {}).values()]

    def records(self) -> list[StateRecord]:
        """Return the valid records, newest first. There are at most four, one per (kind, step, lineage)."""
        return [record for _, record in self._valid()]

    def find(self, lineage: str, step: int) -> StateRecord | None:
        """Return the record with this lineage and step, preferring kind "start"."""
        matching = [record for record in self.records() if record.lineage == lineage and record.step == step]
        return min(matching, key=lambda record: _KINDS.index(record.kind), default=None)

    def _scan_slots(self) -> dict[tuple[str, int, str], int]:
        # Before this process's first write, pick up the records that an earlier process may have left.
        valid = self._valid()
        self._sequence = max(self._words[base >> 3] for base in self._slots)
        return {(record.kind, record.step, record.lineage): slot for slot, record in reversed(valid)}

    def _valid(self) -> list[tuple[int, StateRecord]]:
        found = [(slot, record) for slot in range(RECORD_SLOTS) if (record := self._read(slot)) is not None]
        found.sort(key=lambda entry: entry[1].sequence, reverse=True)
        newest: dict[tuple[str, int, str], tuple[int, StateRecord]] = {}
        for slot, record in found:
            newest.setdefault((record.kind, record.step, record.lineage), (slot, record))
        return list(newest.values())[:KEPT_RECORDS]

    def _read(self, slot: int) -> StateRecord | None:
        base, view = self._slots[slot], self._bytes
        sequence = self._words[base >> 3]
        if sequence == 0:
            return None
        head = bytes(view[base + _HEAD_AT : base + _CRC_AT])
        written, step, kind, has_lineage, lineage, length = _SLOT_HEAD.unpack(head)
        if written != sequence or length > self.record_bytes or kind >= len(_KINDS):
            return None
        payload = bytes(view[base + _PAYLOAD_AT : base + _PAYLOAD_AT + length])
        (crc,) = _SLOT_CRC.unpack_from(view, base + _CRC_AT)
        if zlib.crc32(head, zlib.crc32(payload)) != crc or self._words[base >> 3] != sequence:
            return None
        return StateRecord(_KINDS[kind], step, lineage.hex() if has_lineage else "", payload, sequence)

    def _reserve(self, slot: int, length: int) -> None:
        # Writing to a hole in a full tmpfs raises SIGBUS. Allocating first raises OSError instead.
        wanted = min(-(-length // _GROWTH_BYTES) * _GROWTH_BYTES, self.record_bytes)
        os.posix_fallocate(self._descriptor, self._slots[slot], _PAYLOAD_AT + wanted)
        self._reserved[slot] = wanted


def _slot_bytes(record_bytes: int) -> int:
    return -(-(_PAYLOAD_AT + record_bytes) // _ALIGN) * _ALIGN


def _slot_offsets(record_bytes: int) -> tuple[int, ...]:
    return tuple(_SLOTS_AT + slot * _slot_bytes(record_bytes) for slot in range(RECORD_SLOTS))


def _file_bytes(record_bytes: int) -> int:
    return _SLOTS_AT + RECORD_SLOTS * _slot_bytes(record_bytes)
