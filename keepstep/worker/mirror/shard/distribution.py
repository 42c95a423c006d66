"""Describe how a state tensor or a gradient is distributed, and recreate that. Mirrors and checkpoints store this."""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence
from itertools import repeat
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard
from torch.distributed.tensor._dtensor_spec import DTensorSpec, TensorMeta

from keepstep.worker.process.columns import are_present, column, where
from keepstep.worker.tensors.tensors import local_tensor

# The `repr` of each placement and the global shape, or None for a tensor that is no DTensor.
Distribution = tuple[list[str], list[int]] | None
# A gradient's local shape, and the `repr` of each placement if it is a DTensor. Its global shape is its parameter's.
Sharding = tuple[list[int], list[str] | None]


def distribution_of(tensor: Tensor) -> Distribution:
    return (list(map(repr, tensor.placements)), list(tensor.shape)) if isinstance(tensor, DTensor) else None


def distributed(
    part: Tensor, distribution: Distribution, parameter: Tensor, stride: Sequence[int] | None = None
) -> Tensor:
    """Return the tensor on the mesh of `parameter` whose local part is `part`.

    Args:
        stride: That of the whole tensor, unless it is contiguous.

    Raises:
        ValueError: If the placements do not fit that mesh, or are of an unknown kind.
    """
    if distribution is None:
        return part
    names, shape = distribution
    if not isinstance(parameter, DTensor) or len(names) != len(parameter.placements):
        raise ValueError("a DTensor is not on the mesh of its parameter")
    common = (Replicate(), Partial("sum"), Partial("avg"), *map(Shard, range(len(shape))))
    known = {repr(placement): placement for placement in (*parameter.placements, *common)}
    if unknown := [name for name in names if name not in known]:
        raise ValueError(f"the placement {unknown[0]} is not supported")
    stride = torch.empty(shape, device="meta").stride() if stride is None else stride
    meta = TensorMeta(torch.Size(shape), tuple(stride), part.dtype)
    spec = DTensorSpec(parameter.device_mesh, tuple(map(known.__getitem__, names)), tensor_meta=meta)
    return DTensor(part, spec, requires_grad=False)


def distributed_like(parameter: DTensor, part: Tensor) -> Tensor:
    """Return a DTensor with the parameter's distribution and these local values, if possible without a copy."""
    created: Any = torch.empty_like(parameter, dtype=part.dtype, requires_grad=False)
    own = created._local_tensor
    if (own.shape, own.device) == (part.shape, part.device):
        created._local_tensor = part
    else:
        own.copy_(part)
    return created


def sharding_of(tensor: Tensor) -> Sharding:
    distribution = distribution_of(tensor)
    return list(local_tensor(tensor).shape), None if distribution is None else distribution[0]


def has_sharding(gradient: Tensor, parameter: Tensor, sharding: Sharding | None) -> bool:
    """Return whether a gradient has this sharding, or for None that of its parameter."""
    return (
        is_distributed_like(gradient, parameter)
        if sharding is None
        else sharding_of(gradient) == tuple(sharding)
    )


def part_shape(parameter: Tensor, sharding: Sharding | None) -> list[int]:
    """Return the local shape of a gradient. None stands for the sharding of its parameter."""
    return list(local_tensor(parameter).shape) if sharding is None else sharding[0]


def empty_part(parameter: Tensor, sharding: Sharding | None, dtype: torch.dtype) -> Tensor:
    """Allocate the local part of a gradient."""
    like = local_tensor(parameter)
    if (shape := part_shape(parameter, sharding)) == list(like.shape):
        return torch.empty_like(like, dtype=dtype, requires_grad=False)
    return torch.empty(shape, dtype=dtype, device=like.device)


def as_gradient(part: Tensor, parameter: Tensor, sharding: Sharding | None) -> Tensor:
    """Return the gradient whose local part is a result of `empty_part`. Raises ValueError like `distributed`."""
    if sharding is None:
        return distributed_like(parameter, part) if isinstance(parameter, DTensor) else part
    distribution = None if sharding[1] is None else (sharding[1], list(parameter.shape))
    return distributed(part, distribution, parameter, parameter.stride())


def zero_gradient(parameter: Tensor, sharding: Sharding | None, dtype: torch.dtype) -> Tensor:
    """Return a new gradient of zeros. Raises ValueError like `distributed`."""
    if sharding is None:
        return torch.zeros_like(parameter, dtype=dtype, requires_grad=False)
    return as_gradient(empty_part(parameter, sharding, dtype).zero_(), parameter, sharding)


class UnusualGradients:
    """Finds the gradients that are not distributed like their parameters.

    Under tensor parallelism, a split embedding gets a replicated gradient, and a sequence-parallel norm a partial one.
    That repeats in each step, so `find` compares its inputs in bulk and returns its previous result.
    """

    def __init__(self) -> None:
        self._inputs: list[Any] = []
        self._found: dict[str, Sharding] = {}

    def find(self, parameters: Mapping[str, Tensor]) -> dict[str, Sharding]:
        """Return the sharding of each such gradient by its parameter's name. Do not change the result."""
        gradients = column(parameters.values(), "grad")
        has_gradient = are_present(gradients)
        gradients = where(gradients, has_gradient)
        owners = where(parameters.values(), has_gradient)
        specs = _attributes([*gradients, *owners], "_spec")
        # Plain tensors have no spec, and FSDP2 gives a gradient the very object that its parameter has.
        if all(map(operator.is_, specs[: len(gradients)], specs[len(gradients) :])):
            return {}
        names = where(parameters, has_gradient)
        meshes = list(map(id, _attributes(specs, "mesh")))
        inputs = [names, _attributes(specs, "placements"), meshes, list(map(Tensor.numel, owners))]
        if inputs != self._inputs:
            self._inputs = inputs
            self._found = {
                name: sharding_of(gradient)
                for name, gradient, owner in zip(names, gradients, owners, strict=True)
                if not gradient.is_sparse and not is_distributed_like(gradient, owner)
            }
        return self._found


def is_distributed_like(tensor: Tensor, other: Tensor) -> bool:
    """Return whether both are plain tensors, or DTensors with the same mesh, placements and shape."""
    if not (isinstance(tensor, DTensor) and isinstance(other, DTensor)):
        return isinstance(tensor, DTensor) == isinstance(other, DTensor)
    return distribution_of(tensor) == distribution_of(other) and tensor.device_mesh == other.device_mesh


def _attributes(objects: Sequence[Any], name: str) -> list[Any]:
    """Return one attribute of each object, or None where it is missing."""
    return list(map(getattr, objects, repeat(name), repeat(None)))
