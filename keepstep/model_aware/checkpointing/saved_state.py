"""What a model-aware rank stores in a checkpoint, besides its tensors. Later releases must still read it."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass, field
from typing import Any

from keepstep.worker.mirror.distribution import Distribution
from keepstep.worker.tensors import serialization

VALUES_BLOB, RECORD_BLOB = "values", "record"
RECORD_LOST = "the rank's per-rank state was lost before the checkpoint was saved"

# The optimizer, parameter and key of a state tensor, whether it is in host memory, and its distribution.
StateTensor = tuple[str, str, str, bool, Distribution]


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedRankState:
    """A rank's replicated values at the start of a step, and the roles of its tensors.

    Attributes:
        values: The result of `Protected.values`.
        optimizers: The class name of each optimizer.
        registered: The names of the replicated objects other than modules and optimizers.
        gradients: The names of the saved gradients, or None unless the script reuses its gradients.
        buckets: DDP's bucket layouts, which determine how sums are rounded.
        position: The data cursor, final barrier count and random state. Only used if the record is missing.
        omitted: Tensors that the part lacks on purpose, because the record or another rank provides them.
        replica: Set if a replica wrote the part: its data for `ReplicaChecker.after_copy`.
        inexact: Why a resumed run may differ from an uninterrupted one.
        setup: `ScriptSettings.encoded`.
    """

    values: dict[str, Any]
    modes: bytes
    optimizers: dict[str, str]
    registered: list[str]
    state_tensors: list[StateTensor]
    gradients: list[str] | None
    buckets: dict[str, list[list[int]]]
    position: tuple[dict[str, Any] | None, int, dict[str, Any]] = field(default_factory=lambda: (None, 0, {}))
    omitted: list[str] = field(default_factory=list)
    replica: dict[str, Any] | None = None
    inexact: list[str] = field(default_factory=list)
    setup: bytes = b""

    def to_bytes(self) -> bytes:
        """Raises UnpackableError."""
        return serialization.to_bytes({one.name: getattr(self, one.name) for one in dataclasses.fields(self)})

    @classmethod
    def from_bytes(cls, data: bytes) -> SavedRankState:
        """Ignores fields that a later release has added to this format. Raises WireError."""
        content = serialization.from_bytes(data)
        return cls(**{one.name: content[one.name] for one in dataclasses.fields(cls) if one.name in content})
