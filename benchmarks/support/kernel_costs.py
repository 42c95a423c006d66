"""What a call of an operator would cost on a GPU: its kernel launches, and the bytes that they read and write.

The limits are those of PyTorch's `MultiTensorApply.cuh` and `Shape.cu` for CUDA 12. CUDA 13 needs fewer launches.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

BYTES_PER_S = 2.5e12  # three quarters of an H100's memory bandwidth
KERNEL_S = 2e-6  # the least that a kernel takes on the GPU
LAUNCH_S = 5e-6  # on the host

_BLOCK_ELEMENTS = 65536
_BLOCKS_PER_LAUNCH = 320
_TENSORS_PER_LAUNCH = (110, 64, 48, 36, 30)  # by the number of tensor lists
_CAT_INPUTS_PER_LAUNCH = 128
_OVERWRITING = {"copy_", "fill_", "zero_", "_foreach_copy_", "_foreach_zero_"}
_GATHERING = {"index", "index_select", "gather", "take"}  # these read only as much as they return


class KernelCost(NamedTuple):
    launches: int
    moved_bytes: int

    @property
    def device_s(self) -> float:
        """Assumes that memory limits every kernel, as it does for copies and checksums."""
        return self.launches * KERNEL_S + self.moved_bytes / BYTES_PER_S


def cost_of(op: Any, args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> KernelCost:
    """Return the cost of a call of the overload `op`, which has returned `result`."""
    name = op.overloadpacket.__name__
    names = (argument.name for argument in op._schema.arguments)
    values = dict(zip(names, args, strict=False)) | dict(kwargs)
    read: list[Tensor] = []
    written: list[Tensor] = []
    for argument in op._schema.arguments:
        tensors = _tensors_in(values.get(argument.name))
        if argument.is_write:
            written += tensors
        if not argument.is_write or not (argument.is_out or name in _OVERWRITING):
            read += tensors
    outputs = [] if written else _tensors_in(result)
    written += outputs
    if name in _GATHERING:
        read[:1] = written

    if name.startswith(("_foreach_", "_fused_")):
        lists = [value for key, value in values.items() if key != "state_steps" and _is_tensor_list(value)]
        launches = _foreach_launches(name, lists, has_outputs=bool(outputs))
    elif name == "cat":
        launches = math.ceil(len(read) / _CAT_INPUTS_PER_LAUNCH)
    else:
        launches = 1
    return KernelCost(launches, sum(map(_stored_bytes, read + written)))


def _foreach_launches(name: str, lists: Sequence[Sequence[Tensor]], *, has_outputs: bool) -> int:
    first = lists[0]
    if not _has_fast_path(name, lists):
        return len(first)
    is_reduction = name in ("_foreach_norm", "_foreach_max")
    depth = len(lists) + (has_outputs and not is_reduction)
    most_tensors = _TENSORS_PER_LAUNCH[min(depth, len(_TENSORS_PER_LAUNCH)) - 1]
    launches = 0
    tensors = 0
    blocks = 0
    for tensor in first:
        full, blocks = divmod(blocks + math.ceil(tensor.numel() / _BLOCK_ELEMENTS), _BLOCKS_PER_LAUNCH)
        launches += full
        # The rest of a tensor that has filled a launch is the first tensor of the next.
        tensors = int(blocks > 0) if full else tensors + (tensor.numel() > 0)
        if tensors == most_tensors:
            launches += 1
            tensors = 0
            blocks = 0
    return launches + (blocks > 0) + is_reduction  # a reduction then combines the blocks


def _has_fast_path(name: str, lists: Sequence[Sequence[Tensor]]) -> bool:
    """Return whether PyTorch would batch the tensors. Otherwise it calls the plain operator for each."""
    first = lists[0][0]
    if name == "_foreach_norm" and not first.is_floating_point():
        return False
    for tensors in lists:
        dtype = tensors[0].dtype if name == "_foreach_copy_" else first.dtype
        for tensor, leader in zip(tensors, lists[0], strict=True):
            is_alike = tensor.shape == leader.shape and tensor.stride() == leader.stride()
            if not is_alike or tensor.dtype != dtype or tensor.device != first.device:
                return False
            if not torch.ops.aten.is_non_overlapping_and_dense(tensor):
                return False
    return True


def _is_tensor_list(value: Any) -> bool:
    return isinstance(value, list | tuple) and bool(value) and isinstance(value[0], Tensor)


def _tensors_in(value: Any) -> list[Tensor]:
    if isinstance(value, Tensor):
        return [value]
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


def _stored_bytes(tensor: Tensor) -> int:
    """An expanded tensor has more elements than its storage."""
    return min(tensor.nbytes, tensor.untyped_storage().nbytes())
