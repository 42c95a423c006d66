"""Identify the shard that a rank holds from names, shapes, dtypes and mesh coordinates.

Contents cannot identify a shard, because all ranks may start with the same values. Only coordinates along
sharded mesh dimensions count: ranks that differ only along replicated dimensions are replicas.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence

from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.distributed.tensor._dtensor_spec import DTensorSpec

_DIGEST_BYTES = 16


def shard_identity(tensors: Mapping[str, Tensor]) -> str:
    """Return a hash (32 hex characters) that is equal on replicas and differs between shards and pipeline
    stages.

    Pass the parameters as the optimizer holds them (DTensors, not their local shards).
    """
    hasher = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    for name in sorted(tensors):
        hasher.update(f"{name} {shard_signature(tensors[name])}\n".encode())
    return hasher.hexdigest()


def shard_signature(tensor: Tensor) -> str:
    """Return a string that is equal on exactly the ranks that hold the same shard of `tensor`."""
    spec = _spec_of(tensor)
    if spec is None:
        return f"{tuple(tensor.shape)} {tensor.dtype}"
    text = f"{tuple(spec.shape)} {tensor.dtype}"
    coordinate = spec.mesh.get_coordinate()
    for dim in _sharded_dims(spec):
        position = "outside" if coordinate is None else coordinate[dim]
        text += f" {spec.placements[dim]} {position}/{spec.mesh.size(dim)}"
    return text


def _spec_of(tensor: Tensor) -> DTensorSpec | None:
    """Return the sharding spec, if any. Tensor parallelism inside DDP attaches it to a plain local tensor."""
    spec = tensor._spec if isinstance(tensor, DTensor) else getattr(tensor, "_st_info", None)
    return spec if isinstance(spec, DTensorSpec) else None


def describe(tensors: Mapping[str, Tensor]) -> str:
    """Describe the shard for users, for example "shard 1 of 2 along mesh dimension 'shard'"."""
    descriptions: dict[str, None] = {}
    for tensor in tensors.values():
        if (spec := _spec_of(tensor)) is None:
            continue
        mesh, coordinate = spec.mesh, spec.mesh.get_coordinate()
        for dim in _sharded_dims(spec):
            name = mesh.mesh_dim_names[dim] if mesh.mesh_dim_names else str(dim)
            position = "none" if coordinate is None else coordinate[dim]
            descriptions[f"shard {position} of {mesh.size(dim)} along mesh dimension '{name}'"] = None
    return ", ".join(descriptions) or "a whole copy"


def _sharded_dims(spec: DTensorSpec) -> Sequence[int]:
    return [dim for dim, placement in enumerate(spec.placements) if not placement.is_replicate()]
