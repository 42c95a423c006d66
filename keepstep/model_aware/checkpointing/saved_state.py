"""What a model-aware rank stores in a checkpoint, besides its tensors. Later releases must still read it."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from keepstep.worker.mirror.shard.distribution import Distribution, Sharding
from keepstep.worker.tensors import serialization

VALUES_BLOB, RECORD_BLOB = "values", "record"
RECORD_LOST = "the rank's per-rank state was lost before the checkpoint was saved"


class StateTensor(NamedTuple):
    """Describes `optimizer.state[parameter][key]` by names. It is stored as a plain tuple in this order."""

    optimizer: str
    parameter: str
    key: str
    on_host: bool
    distribution: Distribution

    @property
    def name(self) -> str:
        """The name that `Protected` gives to the tensor."""
        return f"{self.optimizer}/{self.parameter}/{self.key}"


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
        shardings: By parameter, those of the saved gradients that are not distributed like it.
        removed_files: What the setup has created and the job has removed since.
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
    shardings: dict[str, Sharding] = field(default_factory=dict)
    removed_files: list[str] = field(default_factory=list)

    def to_bytes(self) -> bytes:
        """Raises UnpackableError."""
        content = {entry.name: getattr(self, entry.name) for entry in dataclasses.fields(self)}
        content["state_tensors"] = [tuple(state) for state in self.state_tensors]
        return serialization.to_bytes(content)

    @classmethod
    def from_bytes(cls, data: bytes) -> SavedRankState:
        """Ignores fields that a later release has added to this format. Raises WireError."""
        content = serialization.from_bytes(data)
        content["state_tensors"] = [StateTensor(*stored) for stored in content["state_tensors"]]
        known = {entry.name for entry in dataclasses.fields(cls)}
        return cls(**{name: value for name, value in content.items() if name in known})
