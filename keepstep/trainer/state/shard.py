"""Which bytes a rank must hold, told from structure alone: names, shapes, dtypes, mesh coordinates.

Equal bytes prove nothing (every rank starts with the same ones); the place in a mesh does. Only the
coordinates along sharded dimensions count: ranks that differ in replicated ones are twins.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence

from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.distributed.tensor._dtensor_spec import DTensorSpec

_DIGEST_BYTES = 16


def shard_identity(tensors: Mapping[str, Tensor]) -> str:
    """32 hex characters: equal at replicas, different for other shards or other pipeline stages.

    Pass the parameters as the optimizer holds them (DTensors, not their local parts).
    """
    hasher = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    for name in sorted(tensors):
        hasher.update(f"{name} {held(tensors[name])}\n".encode())
    return hasher.hexdigest()


def held(tensor: Tensor) -> str:
    """Which bytes of a tensor lie here, in words that are equal exactly where the same bytes must lie."""
    spec = _spec_of(tensor)
    if spec is None:
        return f"{tuple(tensor.shape)} {tensor.dtype}"
    text = f"{tuple(spec.shape)} {tensor.dtype}"
    coordinate = spec.mesh.get_coordinate()
    for dim in _sharded_dims(spec):
        place = "outside" if coordinate is None else coordinate[dim]
        text += f" {spec.placements[dim]} {place}/{spec.mesh.size(dim)}"
    return text


def _spec_of(tensor: Tensor) -> DTensorSpec | None:
    """How a tensor is sharded; tensor parallelism inside DDP keeps it beside a plain local tensor."""
    spec = tensor._spec if isinstance(tensor, DTensor) else getattr(tensor, "_st_info", None)
    return spec if isinstance(spec, DTensorSpec) else None


def describe(tensors: Mapping[str, Tensor]) -> str:
    """The same for people: "shard 1 of 2 along mesh dimension 'shard'"; "a whole copy" without shards."""
    places: dict[str, None] = {}
    for tensor in tensors.values():
        if (spec := _spec_of(tensor)) is None:
            continue
        mesh, coordinate = spec.mesh, spec.mesh.get_coordinate()
        for dim in _sharded_dims(spec):
            name = mesh.mesh_dim_names[dim] if mesh.mesh_dim_names else str(dim)
            place = "none" if coordinate is None else coordinate[dim]
            places[f"shard {place} of {mesh.size(dim)} along mesh dimension '{name}'"] = None
    return ", ".join(places) or "a whole copy"


def _sharded_dims(spec: DTensorSpec) -> Sequence[int]:
    return [dim for dim, placement in enumerate(spec.placements) if not placement.is_replicate()]
