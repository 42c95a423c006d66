"""Write this rank's state records, and keep the in-memory snapshot for retrying a step.

A state record is a serialized copy of the per-rank state. Up to two are written to the shared-memory segment
per step: one at the step's start (kind "start") and one before the rank enters the commit barrier (kind
"gate"). Passing the barrier therefore implies that every rank's record exists outside its process.

The in-memory snapshot holds values, buffers and gradients as of the start of the step.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from keepstep.core.failure_reports import RECORD_CHECK
from keepstep.errors import UsageError, WireError
from keepstep.model_aware.state import stateful
from keepstep.model_aware.state.bindings import Bindings, unbind
from keepstep.model_aware.state.containers import References, restore_references, save_references
from keepstep.model_aware.state.diverged import DIVERGED
from keepstep.model_aware.state.gradients import GradientSnapshot
from keepstep.model_aware.state.registry import Protected
from keepstep.model_aware.state.variables import OTHER_VARIABLES
from keepstep.wire.chunks import CHUNK_BYTES, DIGEST_BYTES, Chunk, pack_index
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.backup.chunks import ChunkWriter, split
from keepstep.worker.process.timers.table import StoredTimers, script_timers, without_step_timers
from keepstep.worker.session.checks import Checks
from keepstep.worker.tensors import rng, rnn_dropout, serialization

# Payload layout: this header, the replicated extras, the body (serialized values), then the name, length and state of
# each random generator. Generator states are stored raw, because they make up most of a record and two
# records are written per step.
_HEAD = struct.Struct("<4sBIQI")  # magic, flags, replicated extras length, body length, number of generators
_PART = struct.Struct("<8sI")
# Up to this step an oversized record raises UsageError. Later it suspends protection and training continues.
STRICT_STEPS = 3
MAX_STATE_BYTES = 2 << 30
_MAGIC = b"KSR3"
_INCOMPLETE = 1  # flag: the rank may change its state again before the step begins
_LATE = 2  # flag: the rank changes its state after the commit barrier
_OUTDATED = 4  # flag: in its previous step, the rank has changed training state after this record
_MAX_INSPECTIONS = 8  # of late changes that turn out to concern only variables such as a running loss

CHANGED_EARLY = (
    "{name} ({size}) is modified in place before optimizer.step(), so a retried step would modify it "
    "twice. Modify it after optimizer.step(), or do not pass it to run.protect()."
)
PARAMETERS_CHANGED = (
    "the optimizers' parameters changed after training started, so a replacement would not match: add "
    "all parameter groups before run.steps() (a group may contain frozen parameters)"
)

INCOMPLETE = (
    "a rank failed between optimizer.step() and its next step, where it changes per-rank state: "
    "the changes of that one step may be missing"
)

Body = bytes | tuple[Chunk, ...]  # in chunks if it exceeds the record limit
Pieces = tuple[Body, dict[str, bytes]]  # the body and the generator states


class LateChanges:
    """Decides which records of a step may lack such changes.

    Args:
        expected: Assume late changes before seeing one.

    Attributes:
        in_last_block, after_last_block: Where the previous step has changed training state after its barrier.
    """

    def __init__(self, *, expected: bool) -> None:
        self.seen = False
        self.after_barrier = expected  # the record taken at the barrier may be incomplete
        self._after_block: bool | None = None  # None until a late change has been located
        self.in_last_block = False
        self.after_last_block = False
        self._concern_training = False
        self._inspections = 0

    def changes_training(self, earlier: Body, later: Body) -> bool:
        """Return whether two records of one step differ, and such differences are known to be in training state."""
        if earlier == later:
            return False
        if not self._concern_training and self._inspections < _MAX_INSPECTIONS:
            self._inspections += 1
            self._concern_training = _training_state(earlier) != _training_state(later)
        return self._concern_training

    @property
    def after_block(self) -> bool:
        """Whether the record taken at the end of ``with step`` may be incomplete."""
        return self._after_block is not False

    def note(self, *, in_block: bool | None) -> None:
        """Note a late change. ``in_block`` is None if no record was taken at the end of the block."""
        self.seen = self.after_barrier = True
        if in_block is not None:
            self._after_block = self._after_block or not in_block


def _training_state(body: Body) -> Body:
    """Return the per-rank state in a comparable form, without the variables that may only be logged."""
    if not isinstance(body, bytes):
        return body  # too large to decode within a step
    per_rank = serialization.from_bytes(body)["per_rank"]
    per_rank.get(DIVERGED, {}).get("objects", {}).pop(OTHER_VARIABLES, None)
    return serialization.to_comparable(per_rank)


def _head(pieces: Pieces, flags: int, extras: bytes) -> bytes:
    rest, generators = pieces
    length = len(rest) if isinstance(rest, bytes) else sum(len(chunk.data) for chunk in rest)
    return _HEAD.pack(_MAGIC, flags, len(extras), length, len(generators))


def _tail(generators: Mapping[str, bytes]) -> list[bytes]:
    parts: list[bytes] = []
    for name, state in generators.items():
        parts += (_PART.pack(name.encode(), len(state)), state)
    return parts


def encode_record(pieces: Pieces, flags: int = 0, extras: bytes = b"") -> bytes:
    """Return the self-contained payload of a record."""
    rest, generators = pieces
    body = [rest] if isinstance(rest, bytes) else [chunk.data for chunk in rest]
    return b"".join((_head(pieces, flags, extras), extras, *body, *_tail(generators)))


def _chunked(pieces: Pieces, flags: int, extras: bytes) -> tuple[Chunk, ...]:
    """Return the same bytes as `encode_record`, in chunks."""
    rest, generators = pieces
    body = split([rest]) if isinstance(rest, bytes) else rest
    return (*split([_head(pieces, flags, extras), extras]), *body, *split(_tail(generators)))


def decode_record(payload: bytes) -> dict[str, Any]:
    """Decode a self-contained payload: cursor, closed, buffers, per_rank, assigned, rng, replicated extras, flags.

    Raises WireError when it is malformed.
    """
    try:
        magic, flags, extras_length, length, count = _HEAD.unpack_from(payload)
        if magic != _MAGIC:
            raise WireError("the state record is not from this version of Keepstep")
        begin = _HEAD.size + extras_length
        at = begin + length
        record: dict[str, Any] = serialization.from_bytes(memoryview(payload)[begin:at])
        record["flags"], record["annex"] = flags, payload[_HEAD.size : begin]
        record["rng"] = {}
        for _ in range(count):
            name, length = _PART.unpack_from(payload, at)
            at += _PART.size
            if at + length > len(payload):
                raise WireError("the state record is truncated")
            text = name.rstrip(b"\0").decode()
            record["rng"][text] = rng.unpacked(text, payload[at : at + length])
            at += length
    except (struct.error, UnicodeDecodeError, TypeError) as error:
        raise WireError(f"the state record is malformed: {error}") from None
    return record


def is_incomplete(payload: bytes) -> bool:
    """Return whether a self-contained record may lack changes that its rank made after the commit barrier."""
    return len(payload) >= _HEAD.size and bool(_HEAD.unpack_from(payload)[1] & _INCOMPLETE)


def check_per_rank(protected: Protected, record_bytes: int) -> None:
    """Raise UsageError if the per-rank state is too large. Call before the loop starts."""
    sizes = _per_rank_sizes(protected)
    if (total_bytes := sum(sizes.values())) > _capacity(record_bytes):
        raise UsageError(_too_large(total_bytes, _largest_of(sizes)))


def _capacity(record_bytes: int) -> int:
    """Return the largest state size, in bytes, whose chunk index fits into a record."""
    return min(MAX_STATE_BYTES, record_bytes // DIGEST_BYTES * CHUNK_BYTES)


def _per_rank_sizes(protected: Protected) -> dict[str, int]:
    return {
        f"per rank {name}": sum(map(len, serialization.to_segments({name: stateful.view(value)})))
        for name, value in protected.per_rank.items()
    }


def _largest_of(sizes: Mapping[str, int]) -> str:
    name = max(sizes, key=lambda key: sizes[key])
    return f"largest: {name}, {sizes[name]} bytes"


def _too_large(size_bytes: int, largest: str) -> str:
    problem = "its chunk index does not fit into a record: raise --record-limit"
    if size_bytes > MAX_STATE_BYTES:
        problem = f"the limit is {MAX_STATE_BYTES}: keep bulk data in files and register only their names"
    return f"the per-rank state has {size_bytes} bytes, but {problem} ({largest})."


class StateRecorder:
    """Writes and restores this rank's state records."""

    def __init__(self, page: WorkerSegment, protected: Protected, record_bytes: int, checks: Checks) -> None:
        self._page = page
        self._checks = checks
        self._protected = protected
        self._record_bytes = record_bytes
        self.small_bytes = record_bytes // 4  # a buffer of at most this size may change in forward
        self._recorded_buffers: set[str] = set()
        self._packer = rng.Packer()
        self._plain_body: dict[int, bytes] = {}
        self._written: Pieces = (b"", {})
        self._payload = b""  # of the pieces written last
        self._written_key: tuple[int, str] | None = None
        self._flags, self._extras = 0, b""  # in the payload
        self._chunks: tuple[Chunk, ...] = ()  # those that the payload lists
        self._chunk_writer = ChunkWriter(page)
        self._bindings = Bindings()
        # Of the barrier record, until the start record is written.
        self._barrier_key: tuple[int, str] | None = None
        self._barrier_cursor: dict[str, Any] | None = None
        self._barrier_entries = 0
        self._block_recorded = False
        self._late = LateChanges(
            expected=any(isinstance(one, (nn.Module, Optimizer)) for one in protected.per_rank.values())
        )
        self._snapshot: tuple[Chunk, ...] = ()  # large per-rank state at the step's start
        self._snapshot_step = -1
        self._values: dict[str, Any] = {}
        self._per_rank: dict[str, Any] = {}
        self._references: References = []
        self._modes = b""
        self._trained_count = len(protected.parameters())
        self.gradients = GradientSnapshot()
        self.timers: StoredTimers = {}  # as of the last barrier, so that their running is no late change
        self.first_step = 0  # or that of the checkpoint which this worker has loaded
        self.extras = b""  # opaque bytes that every record carries; changing them is not a late change
        self.on_record: Callable[[str, int, str, bytes], None] | None = None  # sends a record to the backup
        self.start_rng: dict[str, Any] = {}  # at the start of the current step

    @property
    def recorded_buffers(self) -> tuple[str, ...]:
        """Names of the buffers that forward modifies, which makes them per-rank state."""
        return tuple(sorted(self._recorded_buffers))

    @property
    def late_changes(self) -> bool:
        """Whether this rank was seen to change its own state after the commit barrier."""
        return self._late.seen

    @property
    def payload(self) -> bytes:
        """The newest record; for a large one, its chunk index."""
        return self._payload

    @property
    def written_bytes(self) -> int:
        """Size of the newest record, including its chunks."""
        return sum(len(chunk.data) for chunk in self._chunks) if self._chunks else len(self._payload)

    def whole_record(self) -> bytes:
        """Return the newest record in self-contained form."""
        return encode_record(self._written, self._flags, self._extras)

    def record_of(self, step: int, lineage: str, max_bytes: int) -> bytes:
        """Return the newest record if it is for this step, self-contained and small, and otherwise no bytes."""
        usable = self._written_key == (step, lineage) and not self._chunks
        return self._payload if usable and len(self._payload) <= max_bytes else b""

    def own_buffers(self) -> dict[str, Tensor]:
        """Return the buffers that forward modifies, without copying them."""
        buffers = self._protected.buffers() if self._recorded_buffers else {}
        return {name: buffer for name, buffer in buffers.items() if name in self._recorded_buffers}

    def read_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that every record reads, so that they can be fetched from the GPU together."""
        dropout = rnn_dropout.live_buffer()
        return self.own_buffers() | ({} if dropout is None else {"<RNN dropout>": dropout})

    # ---- state records --------------------------------------------------------------------------

    def _body(self, cursor: dict[str, Any] | None, final_barriers: int) -> Body:
        """Serialize everything in the record except the random generators."""
        per_rank = self._protected.per_rank
        plain = cursor is None and not self._recorded_buffers and not per_rank and not self.timers
        if plain and final_barriers in self._plain_body:
            return self._plain_body[final_barriers]
        content: dict[str, Any] = {
            "cursor": cursor,
            "closed": final_barriers,
            "buffers": self.own_buffers(),
            "per_rank": {},
        }
        if self.timers:
            content["timers"] = self.timers
        if per_rank:
            content["per_rank"] = {name: stateful.view(value) for name, value in per_rank.items()}
            content["assigned"] = self._bindings.observe(per_rank)
        try:
            segments = serialization.to_segments(content)
        except serialization.UnpackableError as error:
            reason = f"{error.path} holds a {error.type_name}, which cannot be saved: convert it to tensors or plain data"
            self._checks.unsupported(reason, self._snapshot_step)
            # A recovery that begins before protection is off must fail.
            return serialization.to_bytes(
                {**content, "buffers": {}, "per_rank": {}, "assigned": {}, "omitted": reason}
            )
        if sum(map(len, segments)) > self._record_bytes:
            previous = self._written[0]
            return split(segments, () if isinstance(previous, bytes) else previous)
        rest = b"".join(segments)
        if plain:
            self._plain_body = {final_barriers: rest}
        return rest

    def write_barrier(
        self, step: int, lineage: str, cursor: dict[str, Any] | None, final_barriers: int
    ) -> None:
        """Write the commit barrier's record: the state with which this rank will start `step`."""
        timers = script_timers.capture()
        self.timers = timers and without_step_timers(timers)
        pieces = (self._body(cursor, final_barriers), self._packer.pack(rng.capture()))
        self._barrier_key = None if final_barriers else (step, lineage)
        self._barrier_cursor, self._barrier_entries = cursor, len(self._protected.per_rank)
        self._block_recorded = False
        late = self._late
        is_outdated = late.in_last_block or late.after_last_block
        flags = 0 if final_barriers else _INCOMPLETE * late.after_barrier | _OUTDATED * is_outdated
        self._write("gate", step, lineage, pieces, flags)

    def write_block_end(self) -> None:
        """Add late changes, if this rank makes any, to the barrier record. Call when a committed block ends."""
        if not self._late.after_barrier or self._barrier_key is None:
            return
        pieces = (self._body(self._barrier_cursor, 0), self._packer.pack(rng.capture()))
        if pieces != self._written:
            self._late.note(in_block=True)
        late = self._late
        late.in_last_block = late.changes_training(self._written[0], pieces[0])
        self._block_recorded = True
        flags = _INCOMPLETE | _OUTDATED * late.after_last_block if late.after_block else 0
        self._write("gate", *self._barrier_key, pieces, flags)

    def write_committed(self, step: int, lineage: str) -> None:
        """Write the pending start record early, before a recovery or migration between two steps."""
        if self._barrier_key == (step, lineage):
            self.write_start(step, lineage, self._barrier_cursor, 0)

    def write_start(
        self, step: int, lineage: str, cursor: dict[str, Any] | None, final_barriers: int
    ) -> None:
        """Write the record of the rank's state at the start of a step, after `step` commits."""
        self.start_rng = rng.capture()
        pieces = (self._body(cursor, final_barriers), self._packer.pack(self.start_rng))
        key, barrier_key, self._barrier_key = (step, lineage), self._barrier_key, None
        self._late.after_last_block = False
        if pieces != self._written:
            if barrier_key == key and self._barrier_entries == len(self._protected.per_rank):
                self._late.note(in_block=False if self._block_recorded else None)
                self._late.after_last_block = self._late.changes_training(self._written[0], pieces[0])
        elif self._written_key == key and not self._flags & _INCOMPLETE and self._extras == self.extras:
            return  # identical to the barrier record
        self._write("start", step, lineage, pieces, 0)

    def _encode(self, pieces: Pieces, flags: int) -> None:
        self._written, self._flags, self._extras, self._written_key = pieces, flags, self.extras, None
        if isinstance(pieces[0], bytes):
            self._payload, self._chunks = encode_record(pieces, flags, self.extras), ()
            if len(self._payload) <= self._record_bytes:
                return
        self._chunks = _chunked(pieces, flags, self.extras)
        self._payload = pack_index(self._chunks)

    def _write(self, kind: str, step: int, lineage: str, pieces: Pieces, flags: int) -> None:
        flags |= _LATE * self._late.after_barrier
        same = pieces[0] is self._written[0] and pieces[1] is self._written[1]
        if not same or flags != self._flags or self.extras is not self._extras:
            self._encode(pieces, flags)
        payload, size_bytes = self._payload, self.written_bytes
        if len(payload) > self._record_bytes or size_bytes > MAX_STATE_BYTES:
            text = _too_large(size_bytes, self._largest())
            if step <= STRICT_STEPS:
                raise UsageError(text)
            self._checks.failed(RECORD_CHECK, text, step)
            return
        try:
            if self._chunks:
                self._chunk_writer.add(self._chunks)
            elif self.on_record is not None:
                self.on_record(kind, step, lineage, payload)  # overlaps the shared-memory write
            self._page.write_record(kind, step, lineage, payload)
        except OSError as error:  # out of shared memory: training continues with this rank unprotected
            self._checks.failed(
                RECORD_CHECK, f"its state record for step {step} cannot be stored: {error}", step
            )
            return
        finally:
            self._chunk_writer.prune()
        if self._chunks and self.on_record is not None:
            self.on_record(kind, step, lineage, payload)  # last, since sending chunks takes time
        self._page.count_record(size_bytes)
        self._written_key = (step, lineage)
        if self._checks.failing:
            self._checks.held(RECORD_CHECK)

    def _largest(self) -> str:
        buffers = self._protected.buffers()
        sizes = {f"buffer {name}": buffers[name].nbytes for name in self._recorded_buffers}
        sizes |= _per_rank_sizes(self._protected)
        return _largest_of(sizes) if sizes else "random generators and the data cursor"

    def load(self, payload: bytes) -> dict[str, Any]:
        """Restore the state in a record and return the decoded record. Raises WireError.

        The caller must then restore `cursor` and `rng`, in that order.
        """
        record = decode_record(payload)
        self.load_buffers(record)
        self.timers = record.get("timers", {})
        if record["per_rank"]:
            unbind(dict(self._protected.per_rank), record["assigned"])
            self._protected.load_per_rank_values(record["per_rank"])
            self._bindings = Bindings(record["assigned"])
        if "omitted" in record:
            self._protected.inexact.mark_wrong(record["omitted"])
        if record["flags"] & _LATE:
            self._late.after_barrier = True
        if record["flags"] & _OUTDATED:
            self._protected.inexact.mark_wrong(INCOMPLETE)
        elif record["flags"] & _INCOMPLETE:
            self._protected.inexact.mark(INCOMPLETE, once=True)
        return record

    def load_buffers(self, record: dict[str, Any]) -> None:
        """Restore only the buffers that forward modifies."""
        self._protected.module_buffers.load(record["buffers"])
        self._recorded_buffers.update(record["buffers"])

    # ---- retrying a step ------------------------------------------------------------------------

    def save_snapshot(self, step: int) -> None:
        """Take the snapshot for `rollback`. Call at the start of a step, after `write_start`."""
        self._snapshot_step = step
        self._values = self._protected.values(state=False)
        rest = self._written[0]
        if isinstance(rest, bytes):
            self._snapshot = ()
            self._per_rank = self._protected.per_rank_values() if self._protected.per_rank else {}
        else:  # the record's chunks are a copy already
            self._snapshot, self._per_rank = rest, {}
        self._references = save_references(
            [*self._protected.others.values(), *self._protected.per_rank.values()]
        )
        self._modes = self._protected.modes.snapshot()
        self._protected.watch_mutations()
        self._protected.module_buffers.copy(self._recorded_buffers, self.small_bytes)
        self.gradients.save_snapshot(self._protected.trained)

    def forget(self) -> None:
        """Discard the snapshot after a state transfer, so that it cannot overwrite new state of the same
        step.
        """
        self._snapshot_step, self._barrier_key = -1, None
        self._protected.module_buffers.forget()

    def rollback(self, step: int) -> None:
        """Restore the state from the start of `step` before a retry. The loop restores the random generators."""
        if step != self._snapshot_step:
            return  # the step was interrupted before it started, so nothing has changed
        restore_references(self._references)
        self._protected.load_values(self._values)
        if self._snapshot:
            saved = serialization.from_bytes(b"".join(chunk.data for chunk in self._snapshot))
            self._protected.load_per_rank_values(saved["per_rank"])
        elif self._per_rank:
            self._protected.load_per_rank_values(self._per_rank)
        self._protected.modes.restore(self._modes)
        self._protected.module_buffers.rollback(self._recorded_buffers)
        self.gradients.rollback(self._protected.trained)

    def check_before_barrier(self) -> None:
        """Check what forward modified in place. Add small buffers to the record and reject anything else."""
        for name in self._protected.mutated_before_barrier():
            if name in self._recorded_buffers:
                continue
            tensor = self._protected.buffers().get(name)
            if tensor is None or tensor.nbytes > self.small_bytes:
                if self._snapshot_step == self.first_step:
                    continue  # initialized by the first forward, which is never retried
                size = "a parameter" if tensor is None else f"{tensor.nbytes} bytes"
                self._checks.unsupported(CHANGED_EARLY.format(name=name, size=size), self._snapshot_step)
                continue
            self._recorded_buffers.add(name)
        if len(self._protected.trained) != self._trained_count:
            self._checks.failed("optimizer", PARAMETERS_CHANGED, self._snapshot_step)
        self.gradients.detect_reuse(self._protected.trained)
