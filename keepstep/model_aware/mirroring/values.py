"""The replicated state that a mirror does not replay: schedulers, hyperparameters, registered values and modes.

A rank sends these values at the start of each step and before the commit barrier. If it dies between the barrier
and the next start, nobody has seen what the rest of its block did to them. A surviving rank then supplies the
result, but only for values that were equal on both ranks at the barrier.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any

import torch

from keepstep.core.types import Lineage
from keepstep.model_aware.state import stateful
from keepstep.model_aware.state.gradients import fit_gradients, gradients_of
from keepstep.model_aware.state.optimizers import Shape
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.mirror.shard.distribution import Sharding
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.tensors import in_memory_order, local_part

MAX_RECORD_BYTES = 64 << 10  # a state record up to this size is stored in the mirror too
MODES, GRADIENTS = "training modes", "leftover gradients"
_ZEROED = "zeroed"  # in place of the leftover gradients


@dataclass(frozen=True, slots=True)
class RankValues:
    """One rank's values at a step's start or at a commit barrier.

    Attributes:
        items: The serialized state of each object, by name.
        late: The objects that this rank has changed after a barrier.
        gradients: Names of the gradients that are not None, if the script reuses its gradients.
        buffers: The dtype and shape of each mirrored buffer, since a module may replace one.
        context: At a barrier, a checksum for each object of what else its next change may depend on.
        job: What a replacement otherwise learns from surviving ranks. See `JobFacts`.
        at_start: Taken at the start of a step.
        final: Taken at a barrier after the last step, which no update follows.
        record: The rank's state record, if it is small. It is used when all backups of the record are lost.
        replica: What a replica that shares the mirror needs to correct its copy. See `ReplicaChecker.source_data`.
        shardings: Of those of `gradients` that are not distributed like their parameters.
    """

    items: dict[str, bytes]
    late: list[str] = field(default_factory=list)
    gradients: list[str] | None = None
    buffers: dict[str, Shape] = field(default_factory=dict)
    at_start: bool = False
    final: bool = False
    record: bytes = b""
    context: dict[str, int] = field(default_factory=dict)
    job: bytes = b""
    replica: dict[str, Any] = field(default_factory=dict)
    shardings: dict[str, Sharding] = field(default_factory=dict)

    def to_bytes(self) -> bytes:
        return serialization.to_bytes([getattr(self, one.name) for one in fields(self)])

    @classmethod
    def from_bytes(cls, data: bytes) -> RankValues:
        """Raises WireError for malformed data."""
        return cls(*serialization.from_bytes(data))


class ValueTracker:
    """Captures and restores the values of one rank.

    Attributes:
        at_start: The values with which the current step started.
        before_update: The values at the barrier that led to the current step, if this worker passed it.
    """

    def __init__(self, protected: Protected, recorder: StateRecorder) -> None:
        self._recorder = recorder
        self._protected = protected
        self._objects = protected.objects()
        self._late: set[str] | None = None  # unknown until a whole step was seen
        self._at_barrier: RankValues | None = None
        self.at_start: RankValues | None = None
        self.before_update: RankValues | None = None

    def begin_step(self, lineage: Lineage) -> RankValues:
        """Capture the values at the start of a step."""
        items, gradients = self._items(), None
        if self._recorder.gradients.reused:
            left = gradients_of(self._protected.parameters())
            gradients = list(left)
            items[GRADIENTS] = serialization.to_bytes(_ZEROED if _all_zero(left) else left)
        self.before_update, self._at_barrier = self._at_barrier, None
        if self.before_update is not None:
            before = self.before_update.items
            changed = {name for name, data in items.items() if before.get(name, data) != data}
            self._late = changed.union(self._late or ())
        self.at_start = RankValues(
            items,
            sorted(items if self._late is None else self._late),
            gradients,
            self._buffer_shapes(),
            at_start=True,
            record=self._record(lineage),
            shardings=self._shardings(),
        )
        return self.at_start

    def at_barrier(self, after: Lineage, *, final: bool) -> RankValues:
        """Capture the values before the update."""
        items, gradients = self._items(), None
        if self._recorder.gradients.reused:
            gradients = list(gradients_of(self._protected.parameters()))
            zeroed = serialization.to_bytes(_ZEROED)
            if final or (self.at_start is not None and self.at_start.items.get(GRADIENTS) == zeroed):
                items[GRADIENTS] = zeroed  # otherwise they cannot be predicted
        self._at_barrier = RankValues(
            items,
            sorted(items if self._late is None else self._late),
            gradients,
            self._buffer_shapes(),
            final=final,
            record=self._record(after),
            context=self._context(),
            shardings=self._shardings(),
        )
        return self._at_barrier

    def restore(self, values: RankValues) -> None:
        """Load the values with which a step starts."""
        for name, data in values.items.items():
            if (owner := self._objects.get(name, self._protected.variables.get(name))) is not None:
                stateful.restore(owner, serialization.from_bytes(data))
        self._protected.modes.restore(serialization.from_bytes(values.items[MODES]))
        gradients = fit_gradients(self._protected.parameters(), set(values.gradients or ()), values.shardings)
        left = leftover_gradients(values)
        for name, gradient in gradients.items():
            gradient.zero_() if left is None else gradient.copy_(left[name])
        self._recorder.gradients.reused = values.gradients is not None
        self._late = None if {*values.late} >= values.items.keys() else {*values.late}
        self.forget()

    def forget(self) -> None:
        """Call when the state was replaced, so that no later capture is compared with an earlier one."""
        self._at_barrier = self.at_start = self.before_update = None

    def _context(self) -> dict[str, int]:
        """Return checksums of the values at the step's start, and of the overflows that a scaler has found."""
        started = {} if self.at_start is None else self.at_start.items
        context = {name: zlib.crc32(data) for name, data in started.items()}
        optimizers = len(self._protected.optimizers) - len(self._protected.partitioned)
        for name, one in self._objects.items():
            if isinstance(one, torch.amp.GradScaler) and one.is_enabled():
                checked = [state["found_inf_per_device"] for state in one._per_optimizer_states.values()]
                found = [any(map(bool, flags.values())) for flags in checked if flags]
                if len(found) < optimizers:  # a later optimizer may overflow on this rank alone
                    found.append(torch.distributed.get_rank())  # type: ignore[arg-type]
                context[name] = zlib.crc32(repr(found).encode(), context.get(name, 0))
        return context

    def _shardings(self) -> dict[str, Sharding]:
        gradients = self._recorder.gradients
        return gradients.shardings(self._protected.parameters()) if gradients.reused else {}

    def _buffer_shapes(self) -> dict[str, Shape]:
        recorded = self._recorder.recorded_buffers
        return {
            name: (str(one.dtype), tuple(in_memory_order(local_part(one)).shape))
            for name, one in self._protected.buffers().items()
            if name not in recorded
        }

    def _record(self, lineage: Lineage) -> bytes:
        return self._recorder.record_of(lineage.step, lineage.digest, MAX_RECORD_BYTES)

    def _items(self) -> dict[str, bytes]:
        objects = self._objects | self._protected.carried
        items = {name: serialization.to_bytes(stateful.view(one)) for name, one in objects.items()}
        return items | {MODES: serialization.to_bytes(self._protected.modes.snapshot())}


def leftover_gradients(values: RankValues) -> dict[str, torch.Tensor] | None:
    """Return the gradients with which the step starts, or None if they are zero."""
    left = serialization.from_bytes(values.items[GRADIENTS]) if GRADIENTS in values.items else _ZEROED
    return left if isinstance(left, dict) else None


def _all_zero(tensors: Mapping[str, torch.Tensor]) -> bool:
    """Wait for each device only once."""
    flags: dict[torch.device, list[torch.Tensor]] = {}
    for tensor in tensors.values():
        flags.setdefault(tensor.device, []).append(tensor.any())
    return not any(torch.stack(found).any() for found in flags.values())


def predict(own: RankValues, before: RankValues, after: RankValues) -> tuple[RankValues, list[str]]:
    """Return the values with which a lost rank would have started its next step, and the uncertain names.

    Args:
        own: The lost rank's values at its last barrier.
        before: A surviving rank's values at that barrier.
        after: That rank's values at the start of the next step.
    """
    items, uncertain = dict(own.items), []
    for name, data in own.items.items():
        theirs, result = before.items.get(name), after.items.get(name)
        if theirs is None or result is None:
            certain = name not in own.late
        elif data == theirs:
            items[name], certain = result, name != GRADIENTS or result == data
        else:
            states = map(serialization.from_bytes, (data, theirs, result))
            merged, certain = _merge(*states, late=name in own.late)
            items[name] = serialization.to_bytes(merged)
        differs = own.context.get(name) != before.context.get(name) and result is not None
        if not certain or (differs and name in own.late):
            uncertain.append(name)
    if own.gradients is not None and GRADIENTS in (*uncertain, *({GRADIENTS} - own.items.keys())):
        items.pop(GRADIENTS, None)  # another shard's gradients are of no use
        uncertain = [*(name for name in uncertain if name != GRADIENTS), GRADIENTS]
    return replace(own, items=items), uncertain


def _merge(own: Any, before: Any, after: Any, *, late: bool) -> tuple[Any, bool]:
    """Take `after` where `own` equals `before`. Other parts are certain only if no rank changes them late."""
    if _equal(own, before):
        return after, True
    if not all(isinstance(one, dict) for one in (own, before, after)):
        return own, not late and _equal(before, after)
    certain = before.keys() == after.keys() and (own.keys() == before.keys() or not late)
    for key in own.keys() & before.keys() & after.keys():
        own[key], known = _merge(own[key], before[key], after[key], late=late)
        certain &= known
    return own, certain


def _equal(first: Any, second: Any) -> bool:
    return serialization.to_comparable(first) == serialization.to_comparable(second)
