"""The record: what only this rank knows, kept off the process and within it.

Two records a step leave for the shared-memory page: one at the step's start, one before the rank
contributes to the gate (a passed gate then implies that every rank's record exists elsewhere). In
memory stays what a redo needs: values, buffers and gradients as the step found them.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from typing import Any

from keepstep.errors import UsageError, WireError
from keepstep.trainer import rng, values
from keepstep.trainer.adapters.containers import Seats, reseat, seats
from keepstep.trainer.adapters.gradients import OldGradients
from keepstep.trainer.adapters.protected import Protected
from keepstep.trainer.checks import Checks
from keepstep.wire.page import MOST_RECORD_BYTES, Page

# A record's payload: this head, the rest (packed values), then for each generator its name, its length
# and its state. The generators' bytes stand raw: they are most of a record, and two are written a step.
_HEAD = struct.Struct("<4sII")  # magic, length of the rest, number of generators
_PART = struct.Struct("<8sI")
# A record above the limit is refused while the script is new; later it costs protection, not the training.
REFUSED_STEPS = 3
_MAGIC = b"KSR2"

CHANGED_EARLY = (
    "{name} ({size}) is changed in place before optimizer.step(): a step that is served again "
    "would change it twice. Change it after optimizer.step(), or keep it out of run.protect()."
)
MORE_PARAMETERS = (
    "its optimizers hold other parameters than when training began, and a replacement would not: add every "
    "parameter group before run.steps() (a frozen parameter may be in one)"
)

Pieces = tuple[bytes, dict[str, bytes]]  # the rest, and the generators' states


def _packed_rest(
    cursor: dict[str, Any] | None, closed_gates: int, buffers: dict[str, Any], per_rank: dict[str, Any]
) -> bytes:
    content = {"cursor": cursor, "closed": closed_gates, "buffers": buffers, "per_rank": per_rank}
    return values.to_bytes(content)


def joined(pieces: Pieces) -> bytes:
    """The payload of a record."""
    rest, generators = pieces
    parts = [_HEAD.pack(_MAGIC, len(rest), len(generators)), rest]
    for name, state in generators.items():
        parts += (_PART.pack(name.encode(), len(state)), state)
    return b"".join(parts)


def parted(payload: bytes) -> dict[str, Any]:
    """What a payload says: cursor, closed, buffers, per_rank, rng. Raises WireError when it is malformed."""
    try:
        magic, length, count = _HEAD.unpack_from(payload)
        if magic != _MAGIC:
            raise WireError("not a record of this version of Keepstep")
        at = _HEAD.size + length
        record: dict[str, Any] = values.from_bytes(payload[_HEAD.size : at])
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
    """What differs from rank to rank is in every record: refuse more than fits, by name, before the loop. Raises UsageError."""
    sizes = _per_rank_sizes(protected)
    if (together := sum(sizes.values())) > record_bytes:
        raise UsageError(_too_large(together, record_bytes, _largest_of(sizes)))


def _per_rank_sizes(protected: Protected) -> dict[str, int]:
    found = protected.per_rank_values()
    return {f"per rank {name}": len(values.to_bytes(item)) for name, item in found.items()}


def _largest_of(sizes: Mapping[str, int]) -> str:
    name = max(sizes, key=lambda key: sizes[key])
    return f"largest: {name}, {sizes[name]} bytes"


def _too_large(found: int, limit: int, largest: str) -> str:
    cure = ", or raise --record-limit" if found <= MOST_RECORD_BYTES else ""
    return (
        f"the record of this rank has {found} bytes, the limit is {limit}: "
        f"protect large state as replicated{cure} ({largest})."
    )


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
        self._remembered_step = -1
        self._values: dict[str, Any] = {}
        self._per_rank: dict[str, Any] = {}
        self._seats: Seats = []
        self._modes = b""
        self._trained_count = len(protected.parameters())
        self.gradients = OldGradients()
        self.late_changes = False
        self.on_record: Callable[[str, int, str, bytes], None] | None = (
            None  # sees a record before the page does
        )
        self.start_rng: dict[str, Any] = {}  # at the start of the step under way

    @property
    def recorded_buffers(self) -> tuple[str, ...]:
        """Names of the buffers that this rank changes in forward: they are its own."""
        return tuple(sorted(self._recorded_buffers))

    @property
    def payload(self) -> bytes:
        """The newest record."""
        return self._payload

    @property
    def written_bytes(self) -> int:
        """Size of the newest record."""
        return len(self._payload)

    # ---- off the process ------------------------------------------------------------------------

    def _rest(self, cursor: dict[str, Any] | None, closed_gates: int) -> bytes:
        """All of the record but the random generators."""
        per_rank = self._protected.per_rank_values() if self._protected.per_rank else {}
        if cursor is None and not self._recorded_buffers and not per_rank:
            if closed_gates not in self._plain_rest:
                self._plain_rest = {closed_gates: _packed_rest(None, closed_gates, {}, {})}
            return self._plain_rest[closed_gates]
        buffers = self._protected.buffers() if self._recorded_buffers else {}
        own = {name: buffer for name, buffer in buffers.items() if name in self._recorded_buffers}
        return _packed_rest(cursor, closed_gates, own, per_rank)

    def write_start(self, step: int, lineage: str, cursor: dict[str, Any] | None, closed_gates: int) -> None:
        """The record of the step that begins: `step` commits, then this is the rank's state."""
        self.start_rng = rng.capture()
        pieces = (self._rest(cursor, closed_gates), self._packer.pack(self.start_rng))
        if self._written_key == (step, lineage):
            if self._written == pieces:
                return  # the gate's record said the same
            self.late_changes = True
        self._write("start", step, lineage, pieces)

    def write_gate(self, step: int, lineage: str, cursor: dict[str, Any] | None, closed_gates: int) -> None:
        """The record for after the update: what this rank will start step `step` with."""
        pieces = (self._rest(cursor, closed_gates), self._packer.pack(rng.capture()))
        self._write("gate", step, lineage, pieces)

    def _write(self, kind: str, step: int, lineage: str, pieces: Pieces) -> None:
        rest, generators = pieces
        if rest is not self._written[0] or generators is not self._written[1]:
            self._payload = joined(pieces)
            self._written, self._written_key = pieces, None
        payload = self._payload
        if len(payload) > self._record_bytes:
            text = _too_large(len(payload), self._record_bytes, self._largest())
            if step <= REFUSED_STEPS:
                raise UsageError(text)
            self._checks.failed("record", text, step)
            return
        if self.on_record is not None:
            self.on_record(kind, step, lineage, payload)
        try:
            self._page.write_record(kind, step, lineage, payload)
        except OSError as error:  # no memory is left for it: training goes on, this rank unprotected
            self._checks.failed("record", f"its record of step {step} cannot be kept: {error}", step)
            return
        self._page.count_record(len(payload))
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
            self._protected.load_per_rank_values(record["per_rank"])
        return record

    def load_buffers(self, record: dict[str, Any]) -> None:
        """Only what forward changes in place, as the record has it."""
        self._protected.module_buffers.load(record["buffers"])
        self._recorded_buffers.update(record["buffers"])

    # ---- within the process ---------------------------------------------------------------------

    def remember(self, step: int) -> None:
        """At the step's start: what a redo puts back."""
        self._remembered_step = step
        self._values = self._protected.values(state=False)
        self._per_rank = self._protected.per_rank_values() if self._protected.per_rank else {}
        self._seats = seats([*self._protected.others.values(), *self._protected.per_rank.values()])
        self._modes = self._protected.modes.take()
        self._protected.watch_mutations()
        self._protected.module_buffers.copy(self._recorded_buffers, self.small_bytes)
        self.gradients.remember(self._protected.trained)

    def forget(self) -> None:
        """Another state takes this one's place, perhaps at the same step: nothing is put back into that."""
        self._remembered_step = -1
        self._protected.module_buffers.forget()

    def put_back(self, step: int) -> None:
        """Before a redo of `step`: the state of its start (random generators are the loop's business)."""
        if step != self._remembered_step:
            return  # interrupted before it began: the state is that of its start
        reseat(self._seats)
        self._protected.load_values(self._values)
        if self._per_rank:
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
                raise UsageError(CHANGED_EARLY.format(name=name, size=size))
            self._recorded_buffers.add(name)
        if len(self._protected.trained) != self._trained_count:
            self._checks.failed("optimizer", MORE_PARAMETERS, self._remembered_step)
        self.gradients.look(self._protected.trained)
