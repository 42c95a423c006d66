"""The structure of a rank's state without its values, so that another rank can save it after its death.

The other rank may hold shards of other sizes, or another pipeline stage. The state layout is part of the rank's replay
log, and is backed up with it.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass

from keepstep.checkpoint.pieces import KeyPath, ShardPosition
from keepstep.model_aware.checkpointing.saved_state import StateTensor
from keepstep.worker.mirror.shard.distribution import Distribution
from keepstep.worker.tensors import serialization


@dataclass(frozen=True, slots=True)
class TensorLayout:
    """A parameter, buffer or registered tensor. `shape` and `strides` are those of the rank's shard."""

    dtype: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    on_host: bool
    distribution: Distribution
    paths: list[KeyPath]
    position: ShardPosition | None


@dataclass(frozen=True, slots=True, kw_only=True)
class StateLayout:
    """The names and shapes of one rank's state.

    Attributes:
        shard: Equal on replicas.
        parameter_groups: The parameter names of each optimizer, by group.
        omitted: Those of `tensors` that other ranks broadcast.

    The other attributes are those of `SavedState`.
    """

    shard: str
    tensors: dict[str, TensorLayout]
    parameter_groups: dict[str, list[list[str]]]
    omitted: list[str]
    optimizers: dict[str, str]
    registered: list[str]
    state_tensors: list[StateTensor]
    buckets: dict[str, list[list[int]]]
    setup: bytes = b""

    def to_bytes(self) -> bytes:
        content = dataclasses.asdict(self)
        content["state_tensors"] = [tuple(state) for state in self.state_tensors]
        return serialization.to_bytes(content)

    @classmethod
    def from_bytes(cls, data: bytes) -> StateLayout:
        """Raises WireError for malformed data."""
        content = serialization.from_bytes(data)
        content["tensors"] = {
            name: TensorLayout(**one | {"position": one["position"] and ShardPosition(**one["position"])})
            for name, one in content["tensors"].items()
        }
        content["state_tensors"] = [StateTensor(*stored) for stored in content["state_tensors"]]
        return cls(**content)
