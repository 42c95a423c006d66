"""Helpers for the local shards, storage and version counters of tensors and DTensors."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from keepstep.worker.tensors.version_counters import own_versions


def local_tensor(tensor: Tensor) -> Tensor:
    """Return the object that holds this rank's bytes: a DTensor's shard, or else the tensor itself."""
    # Most tensors are plain, and comparing the type is faster than `isinstance`.
    if type(tensor) is not Tensor and isinstance(tensor, DTensor):
        tensor = tensor._local_tensor
        if hasattr(tensor, "elem"):  # the result of an asynchronous collective; a view waits for it
            tensor = tensor.view_as(tensor)
    return tensor


def local_part(tensor: Tensor) -> Tensor:
    """Return this rank's shard as a detached tensor that shares its storage."""
    return local_tensor(tensor).detach()


def is_frozen(parameter: Tensor) -> bool:
    """Return whether an optimizer's parameter is not trained. Master weights are plain tensors without autograd."""
    return isinstance(parameter, torch.nn.Parameter) and not parameter.requires_grad


def in_memory_order(tensor: Tensor) -> Tensor:
    """Return a view with dimensions permuted into memory order, which makes channels_last contiguous."""
    if tensor.is_contiguous():
        return tensor
    strides = tensor.stride()
    order = sorted(range(tensor.ndim), key=lambda dim: (-strides[dim], dim))
    permuted = tensor.permute(order)
    return permuted if permuted.is_contiguous() else tensor


def storage_key(tensor: Tensor) -> tuple[Any, ...]:
    """Return a key that is equal for tensors that cover the same memory. Each empty tensor has a unique key."""
    part = tensor._local_tensor if isinstance(tensor, DTensor) else tensor
    size = part.nbytes
    if size == 0 or part.is_meta:
        return ("empty", id(tensor))
    return (part.data_ptr(), size, part.device)


def version(tensor: Tensor) -> int:
    """Return the in-place modification counter, or -1 for an inference tensor, which has none."""
    part = tensor._local_tensor if isinstance(tensor, DTensor) else tensor
    return -1 if part.is_inference() else part._version


def versions(tensors: list[Tensor], *, plain: bool) -> list[int]:
    """Return the `version` of each tensor. `plain` promises that none is a DTensor, which enables a fast
    path.
    """
    return own_versions(tensors) if plain else [version(tensor) for tensor in tensors]


def dtype_named(name: str) -> torch.dtype:
    """Return the dtype for a name like `float32` or `torch.float32`. Raises ValueError if there is none."""
    dtype = getattr(torch, name.removeprefix("torch."), None)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"unknown dtype {name!r:.40}")
    return dtype
