"""Locate the shards that are not DTensors, those of FSDP1, DeepSpeed and Megatron-Core, in their whole parameters.

Each library gives a rank a range of a flattened parameter. Such a range is a few rectangular blocks, which a checkpoint
stores like any other shard. Nothing here imports DeepSpeed or Megatron, runs a hook or reads a tensor's elements.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.tensor import DTensor

from keepstep.checkpoint.export import Shape
from keepstep.checkpoint.pieces import ShardPosition

# The attributes with the flat weights and their master weights in ZeRO-1 and 2, BF16_Optimizer and FP16_Optimizer.
_DEEPSPEED_GROUPS = {
    "bit16_groups": "single_partition_of_fp32_groups",
    "bf16_groups": "fp32_groups_flat_partition",
    "fp16_groups": "fp32_groups_flat",
}
# Other layers of these classes, such as Mamba's `in_proj`, may interleave several matrices.
_MEGATRON_LAYERS = {
    "word_embeddings",
    "linear_qkv",
    "linear_proj",
    "linear_fc1",
    "linear_fc2",
    "output_layer",
}
_MEGATRON_SPLIT_DIMS = {
    ("VocabParallelEmbedding", "weight"): 0,
    ("ColumnParallelLinear", "weight"): 0,
    ("ColumnParallelLinear", "bias"): 0,
    ("RowParallelLinear", "weight"): 1,
}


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


_Shards = Iterator[tuple[nn.Module, str, ParameterShard]]  # each with its module and attribute


def find_shards(root: nn.Module, trained: Sequence[Tensor], rank: int | None) -> _Shards:
    """Yield the parameters that a library has sharded. Any thread. Raises anything if the library has changed.

    Args:
        trained: The optimizers' parameters.
        rank: Another rank whose blocks are wanted. The tensors are then this worker's counterparts of that rank's.
    """
    modules = list(root.modules())
    if any(_is_a(module, "megatron.core", "MegatronModule") for module in modules):
        yield from _megatron(root, trained, rank)
    for module in modules:
        if isinstance(module, FullyShardedDataParallel) and module._handle is not None:
            yield from _fsdp1(module, rank)
        elif _is_a(module, "deepspeed", "DeepSpeedEngine"):
            shards = {id(parameter): shard for parameter, shard in _deepspeed(module, rank)}
            for owner in module.modules():
                for name, parameter in list(owner._parameters.items()):
                    if id(parameter) in shards:
                        yield owner, name, shards[id(parameter)]


def global_names(root: nn.Module) -> dict[int, str]:
    """Return by id the modules that an unsharded model names differently. A wrapper's child has no name."""
    names = {}
    module: Any
    for module in root.modules():
        if _is_a(module, "deepspeed", "DeepSpeedEngine") or _is_a(
            module, "megatron.core", "DistributedDataParallel", "Float16Module"
        ):
            names[id(module.module)] = ""
        elif _is_a(module, "megatron.core", "TransformerBlock"):
            names |= {id(layer): str(layer.layer_number - 1) for layer in module.layers}
        elif _is_a(module, "megatron.core", "SequentialMLP"):
            first = module.ep_group.rank() * module.num_local_experts
            names |= {id(expert): str(number) for number, expert in enumerate(module.local_experts, first)}
    return names


def is_virtual_stage(root: nn.Module) -> bool:
    """Return whether this is one of several parts of a model that Megatron runs on the same rank."""
    blocks = (module for module in root.modules() if _is_a(module, "megatron.core", "TransformerBlock"))
    return any(getattr(block, "vp_stage", None) is not None for block in blocks)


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


def _flattened(held: range, start: int, shape: Sequence[int], mesh: int) -> tuple[ShardBlock, ...]:
    """Like `blocks_within`, for a whole parameter."""
    return blocks_within(held, start, tuple(shape), ShardPosition(tuple(shape), (0,) * len(shape), mesh))


def _is_a(module: nn.Module, package: str, *class_names: str) -> bool:
    return package in sys.modules and any(
        base.__name__ in class_names and base.__module__.startswith(package) for base in type(module).__mro__
    )


def _place_in(group: Any, rank: int | None) -> tuple[int, int]:
    """Return the rank's index in a process group, and the group's lowest rank. Raises ValueError for a non-member."""
    group = group or dist.group.WORLD
    index = dist.get_group_rank(group, dist.get_rank() if rank is None else rank)
    return index, min(dist.get_process_group_ranks(group))


def _fsdp1(wrapper: Any, rank: int | None) -> _Shards:
    """FSDP1 concatenates a wrapper's parameters, and splits the result evenly."""
    handle, flat = wrapper._handle, wrapper._handle.flat_param
    index, mesh = _place_in(handle.process_group, rank)
    if (replicas := getattr(wrapper, "_inter_node_pg", None)) is not None:
        mesh -= dist.get_rank() - _place_in(replicas, None)[1]
    local = getattr(flat, "_local_shard", flat).detach()
    first = index * len(local) if handle.uses_sharded_strategy else 0
    ranges = zip(handle._get_flat_param_offsets(), flat._is_padding_mask, strict=True)
    shards = {}
    for number, start in enumerate(start - first for (start, _), is_padding in ranges if not is_padding):
        key, data, shape = flat, local, flat._shapes[number]
        if flat._params is not None:  # use_orig_params
            key, data = flat._params[number], local[max(start, 0) : max(start + shape.numel(), 0)]
            start = min(start, 0)
        blocks = _flattened(range(len(data)), start, shape, mesh) if flat._contiguities[number] else ()
        name, module, _ = flat._param_infos[number]
        shards[id(module), name] = ParameterShard(key, data, blocks)
        yield module, name, shards[id(module), name]
    for tied in flat._shared_param_infos:
        yield tied.module, tied.param_name, shards[id(tied.prim_module), tied.prim_param_name]


def _deepspeed(engine: Any, rank: int | None) -> Iterator[tuple[Tensor, ParameterShard]]:
    """Before stage 3, DeepSpeed concatenates the parameters of a group, and splits the result evenly."""
    if engine.zero_optimization_partition_weights():
        yield from _zero3(engine, rank)
        return
    zero = getattr(engine.optimizer, "__dict__", {})
    for number, masters in enumerate(zero.get("fp32_groups", ())):  # FP16_UnfusedOptimizer
        for parameter, master in zip(zero["fp16_groups"][number], masters, strict=True):
            yield parameter, ParameterShard(master, master, is_master=True)
    for groups, masters in _DEEPSPEED_GROUPS.items():
        for number, master in enumerate(zero.get(masters, ())):
            flat, first, mesh = zero[f"{groups}_flat"][number], 0, dist.get_rank()
            if "real_dp_process_group" in zero:
                index, mesh = _place_in(group := zero["real_dp_process_group"][number], rank)
                first = index * len(flat) // dist.get_world_size(group)
            elif rank is not None:
                continue  # without a replica here, it has another part of the model
            for parameter in zero[groups][number]:
                start = parameter.storage_offset() - flat.storage_offset() - first
                is_view = parameter.untyped_storage() is flat.untyped_storage() and parameter.is_contiguous()
                blocks = _flattened(range(len(master)), start, parameter.shape, mesh) if is_view else ()
                yield parameter, ParameterShard(master, master, blocks, is_master=True)


def _zero3(engine: Any, rank: int | None) -> Iterator[tuple[Tensor, ParameterShard]]:
    """ZeRO-3 splits each parameter evenly, and concatenates a rank's parts."""
    zero, masters = engine.optimizer, {}
    for number, master in enumerate(getattr(zero, "fp32_partitioned_groups_flat", ())):
        start = 0
        for parameter in zero.fp16_groups[number]:
            masters[id(parameter)] = master, start
            start += parameter.ds_tensor.ds_numel
    for parameter in engine.parameters():
        if (part := getattr(parameter, "ds_tensor", None)) is None:
            continue
        data, start = masters.get(id(parameter), (part, 0))
        index, mesh = _place_in(parameter.ds_process_group, rank)
        held = range(start, start + part.ds_numel)
        blocks = _flattened(held, start - index * len(held), parameter.ds_shape, mesh)
        if held.stop > data.numel() or (
            data is part and part.dtype != parameter.dtype
        ):  # on NVMe, or quantized
            blocks = ()
        yield parameter, ParameterShard(data, data, blocks, is_master=data is not part)


def _megatron(root: nn.Module, trained: Sequence[Tensor], rank: int | None) -> _Shards:
    """Megatron splits a layer's matrices over its tensor-parallel group, and its distributed optimizer splits those parts."""
    partitions = dict(_megatron_partitions(root))
    # Without master weights, the distributed optimizer updates views of the parameters.
    views = {
        (id(view.untyped_storage()), view.storage_offset()): view for view in trained if type(view) is Tensor
    }
    for path, module in root.named_modules():
        for name, parameter in list(module._parameters.items()):
            if parameter is None or isinstance(parameter, DTensor):
                continue
            held, mesh = partitions.get(id(parameter), (range(parameter.numel()), dist.get_rank()))
            data = getattr(parameter, "main_param", None)
            if data is None:
                place = (id(parameter.untyped_storage()), parameter.storage_offset() + held.start)
                data = views.get(place) if id(parameter) in partitions else parameter
            # Another rank's optimizer has other parameters, and so no counterparts here.
            if data is None or data.numel() != len(held) or rank is not None:
                yield module, name, ParameterShard(parameter, parameter, ())
                continue
            blocks = tuple(
                block
                for start, shape, position in _tensor_parallel(module, path.rpartition(".")[2], name, mesh)
                for block in blocks_within(range(len(held)), start - held.start, shape, position)
            )
            yield module, name, ParameterShard(data, data, blocks, is_master=data is not parameter)


def _megatron_partitions(root: nn.Module) -> Iterator[tuple[int, tuple[range, int]]]:
    """Yield by id the elements of each parameter that this rank updates, and the lowest rank that shares its bucket."""
    ddp: Any
    for ddp in root.modules():
        if (
            _is_a(ddp, "megatron.core", "DistributedDataParallel")
            and ddp.ddp_config.use_distributed_optimizer
        ):
            for buffer in (*ddp.buffers, *ddp.expert_parallel_buffers):
                index, mesh = _place_in(buffer.data_parallel_group, None)
                for parameter, (start, end, number) in buffer.param_index_map.items():
                    size = buffer.buckets[number].grad_data.numel() // buffer.data_parallel_group.size()
                    first = buffer.buckets[number].offset + index * size - start
                    yield id(parameter), (range(max(first, 0), min(first + size, end - start)), mesh)


def _tensor_parallel(layer: Any, layer_name: str, name: str, mesh: int) -> Iterator[ShardBlock]:
    """Yield the blocks of a layer's parameter. An unknown layer counts as whole, so that the ranks' values are compared."""
    shape = list(layer._parameters[name].shape)
    dim = _MEGATRON_SPLIT_DIMS.get((type(layer).__name__, name))
    if dim is None or layer_name not in _MEGATRON_LAYERS or layer.tp_group.size() == 1:
        yield from _flattened(range(math.prod(shape)), 0, shape, mesh)
        return
    groups = sys.modules["megatron.core.parallel_state"]
    _, mesh = _place_in(groups.get_tensor_and_data_parallel_group(with_context_parallel=True), None)
    # A gated unit stacks two matrices, and splits each.
    matrices = 2 if layer_name == "linear_fc1" and layer.config.gated_linear_unit else 1
    size, offsets = list(shape), [0] * len(shape)
    size[dim] *= layer.tp_group.size()
    shape[dim] //= matrices
    for number in range(matrices):
        offsets[dim] = (number * layer.tp_group.size() + layer.tp_group.rank()) * shape[dim]
        yield ShardBlock(
            number * math.prod(shape), tuple(shape), ShardPosition(tuple(size), tuple(offsets), mesh)
        )
