"""Local parts of tensors: what of a (distributed) tensor lies in this process, and who shares its bytes."""

from __future__ import annotations

import operator
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor


def local_part(tensor: Tensor) -> Tensor:
    """The bytes that this rank holds, as a detached tensor over the same storage."""
    if isinstance(tensor, DTensor):
        tensor = tensor._local_tensor
        if hasattr(tensor, "elem"):  # an asynchronous collective's result, waited for by its first use
            tensor = tensor.view_as(tensor)
    return tensor.detach()


def in_memory_order(tensor: Tensor) -> Tensor:
    """The tensor with its dimensions permuted as they lie in memory: contiguous for channels_last, no copy."""
    if tensor.is_contiguous():
        return tensor
    strides = tensor.stride()
    order = sorted(range(tensor.ndim), key=lambda dim: (-strides[dim], dim))
    permuted = tensor.permute(order)
    return permuted if permuted.is_contiguous() else tensor


def storage_key(tensor: Tensor) -> tuple[Any, ...]:
    """Equal for tensors over the same bytes; empty tensors are equal to themselves only."""
    part = tensor._local_tensor if isinstance(tensor, DTensor) else tensor
    size = part.nbytes
    if size == 0 or part.is_meta:
        return ("empty", id(tensor))
    return (part.data_ptr(), size, part.device)


def version(tensor: Tensor) -> int:
    """Counts changes in place; -1 for inference tensors, which cannot be watched."""
    part = tensor._local_tensor if isinstance(tensor, DTensor) else tensor
    return -1 if part.is_inference() else part._version


_plain_version = operator.attrgetter("_version")


def versions(tensors: list[Tensor], *, plain: bool) -> list[int]:
    """`version` of each. `plain`: none is distributed, which a step that asks twice need not find out again."""
    if plain:
        try:
            return list(map(_plain_version, tensors))
        except RuntimeError:  # an inference tensor has none
            pass
    return [version(tensor) for tensor in tensors]


def dtype_named(name: str) -> torch.dtype:
    """`float32` or `torch.float32`. Raises KeyError for anything else."""
    dtype = getattr(torch, name.removeprefix("torch."), None)
    if not isinstance(dtype, torch.dtype):
        raise KeyError(name)
    return dtype
