"""Summarize a rank's state by category: sizes, tensor names, shard identities and digests.

Only the largest tensors are listed by name. Parts with equal identities on different ranks are replicas.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from keepstep.core.replicas.table import BUFFERS, OPTIMIZER, PARAMETERS, PER_RANK, VALUES
from keepstep.core.types import StatePart
from keepstep.model_aware.state import stateful
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.session.state_report import sample_ends, state_part
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.fingerprint import combine_digests, digest, digests
from keepstep.worker.tensors.shard import shard_signature
from keepstep.worker.tensors.tensors import in_memory_order, local_part

OTHER_RANK_STATE = "random state and place in the data"


class StateSummary:
    """A snapshot of this rank's state, grouped into parts.

    Args:
        own_buffers: Names of the buffers that differ between ranks.
        record_bytes: Size of this rank's state record.
        replica_set: Distinguishes replica sets that have the same structure.
    """

    def __init__(
        self, protected: Protected, own_buffers: Collection[str], record_bytes: int = 0, replica_set: str = ""
    ) -> None:
        self._replica_set = replica_set
        self._protected = protected
        self._record_bytes = record_bytes
        buffers = protected.buffers()
        own = set(own_buffers)
        owned = {tensor.data_ptr() for name, tensor in buffers.items() if name in own and tensor.numel()}
        self._own = {name: tensor for name, tensor in buffers.items() if name in own}
        self._parts: dict[str, dict[str, Tensor]] = {}
        for name, tensor in protected.whole_tensors().items():
            if name in protected.diverged.names or (
                local_part(tensor).data_ptr() in owned and tensor.numel()
            ):
                continue
            self._parts.setdefault(self._part_of(name, buffers), {})[name] = tensor

    def _part_of(self, name: str, buffers: Mapping[str, Tensor]) -> str:
        if name in buffers:
            return BUFFERS
        if name in self._protected.others:
            return VALUES
        return OPTIMIZER if name.partition("/")[0] in self._protected.optimizers else PARAMETERS

    def parts(self) -> tuple[StatePart, ...]:
        """Return the parts, replicated ones first."""
        parameter_shards = {
            name: shard_signature(tensor) for name, tensor in self._parts.get(PARAMETERS, {}).items()
        }
        found = []
        for part, tensors in self._parts.items():
            descriptions = {name: shard_signature(tensor) for name, tensor in tensors.items()}
            if part == OPTIMIZER:  # its tensors may be plain while the parameters are sharded
                descriptions = {
                    name: f"{text} of {parameter_shards.get(_parameter(name))}"
                    for name, text in descriptions.items()
                }
            found.append(
                state_part(
                    self._replica_set,
                    part,
                    descriptions,
                    {name: local_part(t) for name, t in tensors.items()},
                )
            )
        packed = self._packed_values()
        if packed:
            found = [part for part in found if part.part != VALUES]
            tensors = {name: local_part(t) for name, t in self._parts.get(VALUES, {}).items()}
            found.append(
                state_part(self._replica_set, VALUES, {"": "values"}, tensors, {"values": len(packed)})
            )
        found.append(self._per_rank())
        return tuple(found)

    def _per_rank(self) -> StatePart:
        """Describe the per-rank state. Its identity is equal across ranks, but its contents are not."""
        extra_bytes = {
            name: sum(map(len, serialization.to_segments(stateful.view(value))))
            for name, value in self._protected.per_rank.items()
        }
        descriptions = {name: str(tuple(tensor.shape)) for name, tensor in self._own.items()} | dict.fromkeys(
            extra_bytes, ""
        )
        named = sum(extra_bytes.values()) + sum(tensor.nbytes for tensor in self._own.values())
        if self._record_bytes > named:
            extra_bytes[OTHER_RANK_STATE] = self._record_bytes - named
        return state_part(self._replica_set, PER_RANK, descriptions, self._own, extra_bytes)

    def _packed_values(self) -> bytes:
        shared: dict[str, Any] = self._protected.values()
        for name in self._protected.diverged.known:
            shared["others"].pop(name, None)
            shared["groups"].pop(name.removesuffix(".param_groups"), None)
        return serialization.to_comparable(shared) if any(shared.values()) else b""

    def trained_digest(self) -> str:
        """Return a digest of the replicated trained parameters. Large tensors are sampled at both ends."""
        sampled: dict[str, Tensor] = {}
        for name, tensor in self._protected.parameters().items():
            if name not in self._protected.diverged.names:
                sampled |= sample_ends(name, in_memory_order(local_part(tensor)))
        return combine_digests(digests(sampled))

    def digests(self) -> dict[str, str]:
        """Return a digest of each replicated part. Large tensors are sampled at both ends."""
        found = {}
        with torch.no_grad():
            for part, tensors in self._parts.items():
                sampled: dict[str, Tensor] = {}
                for name, tensor in tensors.items():
                    sampled |= sample_ends(name, in_memory_order(local_part(tensor)))
                found[part] = combine_digests(digests(sampled))
        packed = self._packed_values()
        if packed:
            data = torch.frombuffer(bytearray(packed), dtype=torch.uint8)
            found[VALUES] = combine_digests({"values": digest(data), "tensors": found.get(VALUES, "")})
        return found


def _parameter(name: str) -> str:
    """Return the name of the parameter that an optimizer state tensor belongs to."""
    return name.partition("/")[2].rpartition("/")[0]
