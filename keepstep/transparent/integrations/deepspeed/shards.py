"""Describes DeepSpeed's flat buffers: where each parameter lies in them, and which bytes no recovery needs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import ModuleType
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn

from keepstep.patching.patches import Patches
from keepstep.transparent.checkpointing.shardings import (
    LIBRARY_LAYOUTS,
    ModuleShards,
    ParameterShard,
    ShardLayout,
    flattened_blocks,
    is_a,
    place_in,
)
from keepstep.transparent.tensors.optim.scratch_buffers import CALLERS, ScratchBuffers

# The attributes with the flat weights and their master weights in ZeRO-1 and 2, BF16_Optimizer and FP16_Optimizer.
_DEEPSPEED_GROUPS = {
    "bit16_groups": "single_partition_of_fp32_groups",
    "bf16_groups": "fp32_groups_flat_partition",
    "fp16_groups": "fp32_groups_flat",
}


def install(module: ModuleType, patches: Patches) -> None:
    LIBRARY_LAYOUTS.append(_DeepSpeedLayout())
    CALLERS["deepspeed.runtime.zero.stage_1_and_2:DeepSpeedZeroOptimizer.step"] = _zero_weights
    CALLERS["deepspeed.runtime.zero.stage3:DeepSpeedZeroOptimizer_Stage3.step"] = _zero_buckets


class _DeepSpeedLayout(ShardLayout):
    def shards(self, root: nn.Module, trained: Sequence[Tensor], rank: int | None) -> ModuleShards:
        for engine in _engines(root):
            shards = {id(parameter): shard for parameter, shard in _deepspeed(engine, rank)}
            for owner in engine.modules():
                for name, parameter in list(owner._parameters.items()):
                    if id(parameter) in shards:
                        yield owner, name, shards[id(parameter)]

    def global_names(self, root: nn.Module) -> dict[int, str]:
        return {id(engine.module): "" for engine in _engines(root)}


def _engines(root: nn.Module) -> list[Any]:
    return [module for module in root.modules() if is_a(module, "deepspeed", "DeepSpeedEngine")]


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
                index, mesh = place_in(group := zero["real_dp_process_group"][number], rank)
                first = index * len(flat) // dist.get_world_size(group)
            elif rank is not None:
                continue  # without a replica here, it has another part of the model
            for parameter in zero[groups][number]:
                start = parameter.storage_offset() - flat.storage_offset() - first
                is_view = parameter.untyped_storage() is flat.untyped_storage() and parameter.is_contiguous()
                blocks = flattened_blocks(range(len(master)), start, parameter.shape, mesh) if is_view else ()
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
        index, mesh = place_in(parameter.ds_process_group, rank)
        held = range(start, start + part.ds_numel)
        blocks = flattened_blocks(held, start - index * len(held), parameter.ds_shape, mesh)
        # On NVMe, or quantized.
        if held.stop > data.numel() or (data is part and part.dtype != parameter.dtype):
            blocks = ()
        yield parameter, ParameterShard(data, data, blocks, is_master=data is not part)


def _zero_weights(zero: Any, stepping: set[int]) -> ScratchBuffers:
    """ZeRO-1 and 2 copy each group's master weights into their own partition, and then gather all groups."""
    masters = zero.single_partition_of_fp32_groups
    current = [id(master) in stepping for master in masters].index(True)
    for group, weights in enumerate(zero.bit16_groups_flat):
        own = zero.parallel_partitioned_bit16_groups[group][dist.get_rank(zero.real_dp_process_group[group])]
        yield weights, [own] if group < current else []


def _zero_buckets(zero: Any, stepping: set[int]) -> ScratchBuffers:
    """ZeRO-3 has reduced its buckets, and the next backward pass fills them from the start."""
    for bucket in zero.ipg_buckets.values():
        if bucket.buffer is not None and not bucket.elements:
            yield bucket.buffer, []
