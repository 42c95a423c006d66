"""The buffers that a library overwrites after a commit point before it reads them. Nothing needs to keep their bytes.

These are the largest tensors of a ZeRO job: each rank has the whole model's, and they change at every step. A kernel's
reads cannot be observed, so they are listed here, by the method from which the library calls `optimizer.step()`. A drill
runs with the stale bytes of its warm-up, and so fails if a release of the library does read them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from types import CellType, FrameType
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.optim.optimizer import Optimizer, _global_optimizer_post_hooks

from keepstep.transparent import cpython
from keepstep.transparent.tensors.optimizers import updated_by

SCRATCH = "scratch"  # the kind of such a storage's description

_Buffers = Iterator[tuple[Tensor, Sequence[Tensor]]]  # each with the parts of it that are still needed


def _zero_weights(zero: Any, stepping: set[int]) -> _Buffers:
    """ZeRO-1 and 2 copy each group's master weights into their own partition, and then gather all groups."""
    masters = zero.single_partition_of_fp32_groups
    current = [id(master) in stepping for master in masters].index(True)
    for group, weights in enumerate(zero.bit16_groups_flat):
        own = zero.parallel_partitioned_bit16_groups[group][dist.get_rank(zero.real_dp_process_group[group])]
        yield weights, [own] if group < current else []


def _zero_buckets(zero: Any, stepping: set[int]) -> _Buffers:
    """ZeRO-3 has reduced its buckets, and the next backward pass fills them from the start."""
    for bucket in zero.ipg_buckets.values():
        if bucket.buffer is not None and not bucket.elements:
            yield bucket.buffer, []


def _megatron_gradients(optimizer: Any, stepping: set[int]) -> _Buffers:
    """Megatron has reduced each bucket into this rank's shard of it, and clears the buffer before the next pass."""
    if optimizer.ddp_config.reuse_grad_buf_for_mxfp8_param_ag:
        return
    for model in optimizer.model_chunks:
        for buffer in (*model.buffers, *model.expert_parallel_buffers):
            group = buffer.data_parallel_group
            if group.size() > 1:
                yield (
                    buffer.grad_data,
                    [bucket.grad_data.chunk(group.size())[group.rank()] for bucket in buffer.buckets],
                )


_CALLERS: dict[str, Callable[[Any, set[int]], _Buffers]] = {
    "deepspeed.runtime.zero.stage_1_and_2:DeepSpeedZeroOptimizer.step": _zero_weights,
    "deepspeed.runtime.zero.stage3:DeepSpeedZeroOptimizer_Stage3.step": _zero_buckets,
    "megatron.core.optimizer.distrib_optimizer:DistributedOptimizer.step_with_ready_grads": _megatron_gradients,
}


def find(stack: Sequence[FrameType], optimizer: Optimizer) -> dict[int, list[tuple[int, int]]]:
    """Return the scratch storages at a commit point by id, each with the byte ranges that are still needed."""
    found: dict[int, list[tuple[int, int]]] = {}
    for frame in stack:
        buffers = _CALLERS.get(f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}")
        if buffers is None or _may_run_script(optimizer):
            continue
        (caller,) = cpython.read_slots(frame, 1)  # `f_locals` would keep deleted tensors alive
        caller = caller.cell_contents if type(caller) is CellType else caller
        # A subclass may read more, and a release with other attributes keeps all its bytes too.
        if type(caller).__module__.startswith(frame.f_globals["__package__"] + "."):
            with contextlib.suppress(AttributeError, LookupError, TypeError, ValueError):
                found |= {
                    id(buffer.untyped_storage()): [_byte_range(part, buffer) for part in needed]
                    for buffer, needed in buffers(caller, updated_by(optimizer))
                    if 0 < buffer.nbytes == buffer.untyped_storage().nbytes()
                }
    return found


def _may_run_script(optimizer: Optimizer) -> bool:
    """Return whether a hook could read the buffers before the library has filled them."""
    return bool(getattr(optimizer, "_optimizer_step_post_hooks", None) or _global_optimizer_post_hooks)


def _byte_range(part: Tensor, buffer: Tensor) -> tuple[int, int]:
    if part.untyped_storage() is not buffer.untyped_storage() or not part.is_contiguous():
        raise ValueError("the tensor is not a range of its buffer")
    start = int(part.storage_offset()) * part.itemsize
    return start, start + part.nbytes
