"""Describe how a state tensor is distributed, and recreate that. Mirrors and checkpoints store the description."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard

# The `repr` of each placement and the global shape, or None for a tensor that is no DTensor.
Distribution = tuple[list[str], list[int]] | None


def distribution_of(tensor: Tensor) -> Distribution:
    return (list(map(repr, tensor.placements)), list(tensor.shape)) if isinstance(tensor, DTensor) else None


def distributed(part: Tensor, distribution: Distribution, parameter: DTensor) -> Tensor:
    """Return the tensor on the mesh of `parameter` whose local part is `part`."""
    if distribution is None:
        return part
    names, shape = distribution
    common = (Replicate(), Partial("sum"), Partial("avg"), *map(Shard, range(len(shape))))
    known = {repr(one): one for one in (*parameter.placements, *common)}
    whole = torch.empty(shape, device="meta")
    placements = [known[name] for name in names]
    return DTensor.from_local(
        part, parameter.device_mesh, placements, shape=whole.shape, stride=whole.stride()
    )
