"""Locate the shards that are not DTensors, such as those of FSDP1 and DeepSpeed, in their whole parameters.

Each library gives a rank a range of a flattened parameter. Such a range is a few rectangular blocks, which a checkpoint
stores like any other shard. Nothing here runs a hook or reads a tensor's elements.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FullyShardedDataParallel

from keepstep.checkpoint.export import Shape
from keepstep.checkpoint.pieces import ShardPosition


class ShardBlock(NamedTuple):
    """The elements from `start` on in a flat tensor, which form a block of `shape` in a whole one."""

    start: int
    shape: Shape
    position: ShardPosition


class ParameterShard(NamedTuple):
    """A rank's part of one parameter or buffer.

    Attributes:
        key: The tensor under which an optimizer would keep its state.
        data: The rank's elements of `key`, even while that is gathered.
        blocks: Where the parameter lies in `data`. Empty if the rank has none of it, or its layout is unknown.
            None if `data` is the parameter itself.
        is_master: Whether `data` holds master weights. The model's copy is out of date when a checkpoint is taken.
    """

    key: Tensor
    data: Tensor
    blocks: tuple[ShardBlock, ...] | None = None
    is_master: bool = False


ModuleShards = Iterator[tuple[nn.Module, str, ParameterShard]]  # each with its module and attribute


class ShardLayout:
    """How a library shards and wraps a model. Each method gives its share of a function below."""

    def shards(self, root: nn.Module, trained: Sequence[Tensor], rank: int | None) -> ModuleShards:
        raise NotImplementedError

    def global_names(self, root: nn.Module) -> dict[int, str]:
        raise NotImplementedError

    def is_virtual_stage(self, root: nn.Module) -> bool:
        return False


#: An integration adds its layout once the script has imported its library.
LIBRARY_LAYOUTS: list[ShardLayout] = []


def find_shards(root: nn.Module, trained: Sequence[Tensor], rank: int | None) -> ModuleShards:
    """Yield the parameters that a library has sharded. Any thread. Raises anything if the library has changed.

    Args:
        trained: The optimizers' parameters.
        rank: Another rank whose blocks are wanted. The tensors are then this worker's counterparts of that rank's.
    """
    for layout in LIBRARY_LAYOUTS:
        yield from layout.shards(root, trained, rank)
    for module in root.modules():
        if isinstance(module, FullyShardedDataParallel) and module._handle is not None:
            yield from _fsdp1(module, rank)


def global_names(root: nn.Module) -> dict[int, str]:
    """Return by id the modules that an unsharded model names differently. A wrapper's child has no name."""
    return {key: name for layout in LIBRARY_LAYOUTS for key, name in layout.global_names(root).items()}


def is_virtual_stage(root: nn.Module) -> bool:
    """Return whether this is one of several parts of a model that run on the same rank."""
    return any(layout.is_virtual_stage(root) for layout in LIBRARY_LAYOUTS)


def blocks_within(held: range, start: int, shape: Shape, position: ShardPosition) -> tuple[ShardBlock, ...]:
    """Return the part of a block that lies in the `held` elements of a flat tensor, as at most two blocks per dimension.

    The block has `shape` and `position`, and begins at element `start`, which is negative if it begins on an earlier rank.
    """
    at, end = max(held.start - start, 0), min(held.stop - start, math.prod(shape))
    if at < end and end - at == math.prod(shape):
        return (ShardBlock(start, shape, position),)
    strides, blocks = [math.prod(shape[dim + 1 :]) for dim in range(len(shape))], []
    while at < end:
        index = [at // stride % size for stride, size in zip(strides, shape, strict=True)]
        dim = next(dim for dim, stride in enumerate(strides) if at % stride == 0 and stride <= end - at)
        count = min(shape[dim] - index[dim], (end - at) // strides[dim])
        moved = ShardPosition(position.size, tuple(map(int.__add__, position.offsets, index)), position.mesh)
        blocks.append(ShardBlock(start + at, (*[1] * dim, count, *shape[dim + 1 :]), moved))
        at += count * strides[dim]
    return tuple(blocks)


def flattened_blocks(held: range, start: int, shape: Sequence[int], mesh: int) -> tuple[ShardBlock, ...]:
    """Like `blocks_within`, for a whole parameter."""
    return blocks_within(held, start, tuple(shape), ShardPosition(tuple(shape), (0,) * len(shape), mesh))


def is_a(module: nn.Module, package: str, *class_names: str) -> bool:
    """Return whether `module` is an instance of one of a package's classes."""
    return any(
        base.__name__ in class_names and base.__module__.startswith(package) for base in type(module).__mro__
    )


def place_in(group: Any, rank: int | None) -> tuple[int, int]:
    """Return the rank's index in a process group, and the group's lowest rank. Raises ValueError for a non-member."""
    group = group or dist.group.WORLD
    index = dist.get_group_rank(group, dist.get_rank() if rank is None else rank)
    return index, min(dist.get_process_group_ranks(group))


def _fsdp1(wrapper: Any, rank: int | None) -> ModuleShards:
    """FSDP1 concatenates a wrapper's parameters, and splits the result evenly."""
    handle, flat = wrapper._handle, wrapper._handle.flat_param
    index, mesh = place_in(handle.process_group, rank)
    if (replicas := getattr(wrapper, "_inter_node_pg", None)) is not None:
        mesh -= dist.get_rank() - place_in(replicas, None)[1]
    local = getattr(flat, "_local_shard", flat).detach()
    first = index * len(local) if handle.uses_sharded_strategy else 0
    ranges = zip(handle._get_flat_param_offsets(), flat._is_padding_mask, strict=True)
    shards = {}
    for number, start in enumerate(start - first for (start, _), is_padding in ranges if not is_padding):
        key, data, shape = flat, local, flat._shapes[number]
        if flat._params is not None:  # use_orig_params
            key, data = flat._params[number], local[max(start, 0) : max(start + shape.numel(), 0)]
            start = min(start, 0)
        blocks = flattened_blocks(range(len(data)), start, shape, mesh) if flat._contiguities[number] else ()
        name, module, _ = flat._param_infos[number]
        shards[id(module), name] = ParameterShard(key, data, blocks)
        yield module, name, shards[id(module), name]
    for tied in flat._shared_param_infos:
        yield tied.module, tied.param_name, shards[id(tied.prim_module), tied.prim_param_name]
