"""The record: what only this rank knows, kept off the process and within it.

Two records a step leave for the shared-memory page: one at the step's start, one before the rank
contributes to the gate (a passed gate then implies that every rank's record exists elsewhere). In
memory stays what a redo needs: values, buffers and gradients as the step found them.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from keepstep.errors import UsageError, WireError
from keepstep.trainer.loop.late_changes import LateChanges
from keepstep.trainer.rank_state import rng
from keepstep.trainer.rank_state.bindings import Bindings, unbind
from keepstep.trainer.rank_state.chunks import ChunkFiles, split
from keepstep.trainer.rank_state.gradients import OldGradients
from keepstep.trainer.runtime.checks import Checks
from keepstep.trainer.state import serialization, stateful
from keepstep.trainer.state.containers import Seats, reseat, seats
from keepstep.trainer.state.registry import Protected
from keepstep.wire.chunks import CHUNK_BYTES, DIGEST_BYTES, Chunk, pack_index
from keepstep.wire.shared_memory import Page

# A record's payload: this head, the annex, the rest (packed values), then for each generator its name, its length
# and its state. The generators' bytes stand raw: they are most of a record, and two are written a step.
_HEAD = struct.Struct("<4sBIQI")  # magic, flags, lengths of the annex and the rest, number of generators
_PART = struct.Struct("<8sI")
# A record above the limit is refused while the script is new; later it costs protection, not the training.
REFUSED_STEPS = 3
MAX_STATE_BYTES = 2 << 30
_MAGIC = b"KSR3"
_INCOMPLETE = 1  # flag: the rank may change its state again before the step begins
_LATE = 2  # flag: the rank changes its state after the commit barrier

CHANGED_EARLY = (
    "{name} ({size}) is changed in place before optimizer.step(): a step that is served again "
    "would change it twice. Change it after optimizer.step(), or keep it out of run.protect()."
)
MORE_PARAMETERS = (
    "its optimizers hold other parameters than when training began, and a replacement would not: add every "
    "parameter group before run.steps() (a frozen parameter may be in one)"
)

INCOMPLETE = (
    "a rank failed between optimizer.step() and its next step, where it changes per-rank state: "
    "the changes of that one step may be missing"
)

Rest = bytes | tuple[Chunk, ...]  # in chunks if it exceeds the record limit
Pieces = tuple[Rest, dict[str, bytes]]  # the rest, and the generators' states


def _head(pieces: Pieces, flags: int, annex: bytes) -> bytes:
    rest, generators = pieces
    length = len(rest) if isinstance(rest, bytes) else sum(len(chunk.data) for chunk in rest)
    return _HEAD.pack(_MAGIC, flags, len(annex), length, len(generators))


def _tail(generators: Mapping[str, bytes]) -> list[bytes]:
    parts: list[bytes] = []
    for name, state in generators.items():
        parts += (_PART.pack(name.encode(), len(state)), state)
    return parts


def joined(pieces: Pieces, flags: int = 0, annex: bytes = b"") -> bytes:
    """The self-contained payload of a record."""
    rest, generators = pieces
    body = [rest] if isinstance(rest, bytes) else [chunk.data for chunk in rest]
    return b"".join((_head(pieces, flags, annex), annex, *body, *_tail(generators)))


def _chunked(pieces: Pieces, flags: int, annex: bytes) -> tuple[Chunk, ...]:
    """The same bytes as `joined`, in chunks."""
    rest, generators = pieces
    body = split([rest]) if isinstance(rest, bytes) else rest
    return (*split([_head(pieces, flags, annex), annex]), *body, *split(_tail(generators)))


def parted(payload: bytes) -> dict[str, Any]:
    """Decode a self-contained payload: cursor, closed, buffers, per_rank, assigned, rng, annex, flags.

    Raises WireError when it is malformed.
    """
    try:
        magic, flags, annex_length, length, count = _HEAD.unpack_from(payload)
        if magic != _MAGIC:
            raise WireError("not a record of this version of Keepstep")
        begin = _HEAD.size + annex_length
        at = begin + length
        record: dict[str, Any] = serialization.from_bytes(memoryview(payload)[begin:at])
        record["flags"], record["annex"] = flags, payload[_HEAD.size : begin]
        record["rng"] = {}
        for _ in range(count):
            name, length = _PART.unpack_from(payload, at)
            at += _PART.size
            if at + length > len(payload):
                raise WireError("a record is cut short")
            text = name.rstrip(b"\0").decode()
            record["rng"][text] = rng.unpacked(text, payload[at : at + length])
            at += length
    except (struct.error, UnicodeDecodeError, TypeError) as error:
        raise WireError(f"a record is malformed: {error}") from None
    return record


def check_per_rank(protected: Protected, record_bytes: int) -> None:
    """Raise UsageError, before the loop, if the per-rank state is too large to keep."""
    sizes = _per_rank_sizes(protected)
    if (together := sum(sizes.values())) > _capacity(record_bytes):
        raise UsageError(_too_large(together, _largest_of(sizes)))


def _capacity(record_bytes: int) -> int:
    """The most state whose chunk index can fit into a record."""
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


class Recorder:
    """Takes, keeps and restores the records of this rank."""

    def __init__(self, page: Page, protected: Protected, record_bytes: int, checks: Checks) -> None:
        self._page = page
        self._checks = checks
        self._protected = protected
        self._record_bytes = record_bytes
        self.small_bytes = record_bytes // 4  # a buffer of at most this size may change in forward
        self._recorded_buffers: set[str] = set()
        self._packer = rng.Packer()
        self._plain_rest: dict[int, bytes] = {}
        self._written: Pieces = (b"", {})
        self._payload = b""  # of the pieces written last
        self._written_key: tuple[int, str] | None = None
        self._flags, self._annex = 0, b""  # in the payload
        self._chunks: tuple[Chunk, ...] = ()  # those that the payload lists
        self._files = ChunkFiles(page)
        self._bindings = Bindings()
        self._gate_key: tuple[int, str] | None = None  # of the gate's record, until the start record is taken
        self._gate_cursor: dict[str, Any] | None = None
        self._gate_entries = 0
        self._block_recorded = False
        self._late = LateChanges(
            expected=any(isinstance(one, (nn.Module, Optimizer)) for one in protected.per_rank.values())
        )
        self._snapshot: tuple[Chunk, ...] = ()  # large per-rank state at the step's start
        self._remembered_step = -1
        self._values: dict[str, Any] = {}
        self._per_rank: dict[str, Any] = {}
        self._seats: Seats = []
        self._modes = b""
        self._trained_count = len(protected.parameters())
        self.gradients = OldGradients()
        self.annex = b""  # opaque bytes that every record carries; changing them is not a late change
        self.on_record: Callable[[str, int, str, bytes], None] | None = None  # sends a record to the backup
        self.start_rng: dict[str, Any] = {}  # at the start of the step under way

    @property
    def recorded_buffers(self) -> tuple[str, ...]:
        """Names of the buffers that this rank changes in forward: they are its own."""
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

    def own_buffers(self) -> dict[str, Tensor]:
        """The buffers that this rank changes in forward, not copied."""
        buffers = self._protected.buffers() if self._recorded_buffers else {}
        return {name: buffer for name, buffer in buffers.items() if name in self._recorded_buffers}

    # ---- off the process ------------------------------------------------------------------------

    def _rest(self, cursor: dict[str, Any] | None, closed_gates: int) -> Rest:
        """All of the record but the random generators."""
        per_rank = self._protected.per_rank
        plain = cursor is None and not self._recorded_buffers and not per_rank
        if plain and closed_gates in self._plain_rest:
            return self._plain_rest[closed_gates]
        content = {"cursor": cursor, "closed": closed_gates, "buffers": self.own_buffers(), "per_rank": {}}
        if per_rank:
            content["per_rank"] = {name: stateful.view(value) for name, value in per_rank.items()}
            content["assigned"] = self._bindings.observe(per_rank)
        try:
            segments = serialization.to_segments(content)
        except serialization.UnpackableError as error:
            reason = f"{error.path} holds a {error.type_name}, which cannot be saved: convert it to tensors or plain data"
            self._checks.unsupported(reason, self._remembered_step)
            # A recovery that begins before protection is off must not be reported as exact.
            return serialization.to_bytes(
                {**content, "buffers": {}, "per_rank": {}, "assigned": {}, "omitted": reason}
            )
        if sum(map(len, segments)) > self._record_bytes:
            previous = self._written[0]
            return split(segments, () if isinstance(previous, bytes) else previous)
        rest = b"".join(segments)
        if plain:
            self._plain_rest = {closed_gates: rest}
        return rest

    def write_gate(self, step: int, lineage: str, cursor: dict[str, Any] | None, closed_gates: int) -> None:
        """The record for after the update: what this rank will start step `step` with."""
        pieces = (self._rest(cursor, closed_gates), self._packer.pack(rng.capture()))
        self._gate_key = None if closed_gates else (step, lineage)
        self._gate_cursor, self._gate_entries = cursor, len(self._protected.per_rank)
        self._block_recorded = False
        self._write("gate", step, lineage, pieces, incomplete=self._late.after_gate and not closed_gates)

    def write_block_end(self) -> None:
        """At the end of a committed block: add late changes to the gate's record, if this rank makes any."""
        if not self._late.after_gate or self._gate_key is None:
            return
        pieces = (self._rest(self._gate_cursor, 0), self._packer.pack(rng.capture()))
        if pieces != self._written:
            self._late.note(in_block=True)
        self._block_recorded = True
        self._write("gate", *self._gate_key, pieces, incomplete=self._late.after_block)

    def write_committed(self, step: int, lineage: str) -> None:
        """Before a recovery or migration between two steps: take the start record, which would otherwise wait."""
        if self._gate_key == (step, lineage):
            self.write_start(step, lineage, self._gate_cursor, 0)

    def write_start(self, step: int, lineage: str, cursor: dict[str, Any] | None, closed_gates: int) -> None:
        """The record of the step that begins: `step` commits, then this is the rank's state."""
        self.start_rng = rng.capture()
        pieces = (self._rest(cursor, closed_gates), self._packer.pack(self.start_rng))
        key, gate_key, self._gate_key = (step, lineage), self._gate_key, None
        if pieces != self._written:
            if gate_key == key and self._gate_entries == len(self._protected.per_rank):
                self._late.note(in_block=False if self._block_recorded else None)
        elif self._written_key == key and not self._flags & _INCOMPLETE and self._annex == self.annex:
            return  # the gate's record said the same
        self._write("start", step, lineage, pieces, incomplete=False)

    def _encode(self, pieces: Pieces, flags: int) -> None:
        self._written, self._flags, self._annex, self._written_key = pieces, flags, self.annex, None
        if isinstance(pieces[0], bytes):
            self._payload, self._chunks = joined(pieces, flags, self.annex), ()
            if len(self._payload) <= self._record_bytes:
                return
        self._chunks = _chunked(pieces, flags, self.annex)
        self._payload = pack_index(self._chunks)

    def _write(self, kind: str, step: int, lineage: str, pieces: Pieces, *, incomplete: bool) -> None:
        flags = _INCOMPLETE * incomplete | _LATE * self._late.after_gate
        same = pieces[0] is self._written[0] and pieces[1] is self._written[1]
        if not same or flags != self._flags or self.annex is not self._annex:
            self._encode(pieces, flags)
        payload, size_bytes = self._payload, self.written_bytes
        if len(payload) > self._record_bytes or size_bytes > MAX_STATE_BYTES:
            text = _too_large(size_bytes, self._largest())
            if step <= REFUSED_STEPS:
                raise UsageError(text)
            self._checks.failed("record", text, step)
            return
        try:
            if self._chunks:
                self._files.add(self._chunks)
            elif self.on_record is not None:
                self.on_record(kind, step, lineage, payload)  # it travels while the page is written
            self._page.write_record(kind, step, lineage, payload)
        except OSError as error:  # no memory is left for it: training goes on, this rank unprotected
            self._checks.failed("record", f"its record of step {step} cannot be kept: {error}", step)
            return
        finally:
            self._files.prune()
        if self._chunks and self.on_record is not None:
            self.on_record(kind, step, lineage, payload)  # last, since sending chunks takes time
        self._page.count_record(size_bytes)
        self._written_key = (step, lineage)
        if self._checks.failing:
            self._checks.held("record")

    def _largest(self) -> str:
        buffers = self._protected.buffers()
        sizes = {f"buffer {name}": buffers[name].nbytes for name in self._recorded_buffers}
        sizes |= _per_rank_sizes(self._protected)
        return _largest_of(sizes) if sizes else "random generators and the data cursor"

    def load(self, payload: bytes) -> dict[str, Any]:
        """Become what the record says, but for the random generators and the cursor: the caller restores
        those, in this order: `cursor`, then `rng`. Returns the record. Raises WireError."""
        record = parted(payload)
        self.load_buffers(record)
        if record["per_rank"]:
            unbind(dict(self._protected.per_rank), record["assigned"])
            self._protected.load_per_rank_values(record["per_rank"])
            self._bindings = Bindings(record["assigned"])
        if "omitted" in record:
            self._protected.mark_inexact(record["omitted"], once=True)
        if record["flags"] & _LATE:
            self._late.after_gate = True
        if record["flags"] & _INCOMPLETE:
            self._protected.mark_inexact(INCOMPLETE, once=True)
        return record

    def load_buffers(self, record: dict[str, Any]) -> None:
        """Only what forward changes in place, as the record has it."""
        self._protected.module_buffers.load(record["buffers"])
        self._recorded_buffers.update(record["buffers"])

    # ---- within the process ---------------------------------------------------------------------

    def remember(self, step: int) -> None:
        """At the step's start, after `write_start`: what a redo puts back."""
        self._remembered_step = step
        self._values = self._protected.values(state=False)
        rest = self._written[0]
        if isinstance(rest, bytes):
            self._snapshot = ()
            self._per_rank = self._protected.per_rank_values() if self._protected.per_rank else {}
        else:  # the record's chunks are a copy already
            self._snapshot, self._per_rank = rest, {}
        self._seats = seats([*self._protected.others.values(), *self._protected.per_rank.values()])
        self._modes = self._protected.modes.take()
        self._protected.watch_mutations()
        self._protected.module_buffers.copy(self._recorded_buffers, self.small_bytes)
        self.gradients.remember(self._protected.trained)

    def forget(self) -> None:
        """Another state takes this one's place, perhaps at the same step: nothing is put back into that."""
        self._remembered_step, self._gate_key = -1, None
        self._protected.module_buffers.forget()

    def put_back(self, step: int) -> None:
        """Before a redo of `step`: the state of its start (random generators are the loop's business)."""
        if step != self._remembered_step:
            return  # interrupted before it began: the state is that of its start
        reseat(self._seats)
        self._protected.load_values(self._values)
        if self._snapshot:
            saved = serialization.from_bytes(b"".join(chunk.data for chunk in self._snapshot))
            self._protected.load_per_rank_values(saved["per_rank"])
        elif self._per_rank:
            self._protected.load_per_rank_values(self._per_rank)
        self._protected.modes.give(self._modes)
        self._protected.module_buffers.put_back(self._recorded_buffers)
        self.gradients.put_back(self._protected.trained)

    def check_before_gate(self) -> None:
        """Look at what forward changed in place: small buffers join the record, the rest is refused."""
        for name in self._protected.mutated_before_gate():
            if name in self._recorded_buffers:
                continue
            tensor = self._protected.buffers().get(name)
            if tensor is None or tensor.nbytes > self.small_bytes:
                if self._remembered_step == 0:
                    continue  # initialised by the first forward, which is never served again
                size = "a parameter" if tensor is None else f"{tensor.nbytes} bytes"
                self._checks.unsupported(CHANGED_EARLY.format(name=name, size=size), self._remembered_step)
                continue
            self._recorded_buffers.add(name)
        if len(self._protected.trained) != self._trained_count:
            self._checks.failed("optimizer", MORE_PARAMETERS, self._remembered_step)
        self.gradients.look(self._protected.trained)
