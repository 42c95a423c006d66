"""The bytes of Megatron-Core's weight and gradient buffers that no recovery needs."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from types import ModuleType
from typing import Any

from torch import Tensor, nn

from keepstep.patching.patches import Patches
from keepstep.transparent import library_limits
from keepstep.transparent.tensors.optim.scratch_buffers import CALLERS, ScratchBuffers

_CALLER = "megatron.core.optimizer.distrib_optimizer:DistributedOptimizer.step_with_ready_grads"
_READ_EARLY = (
    "the script takes a state dict before Megatron has gathered the weights, so a recovery in that step may change "
    "it. Call start_param_sync(force_sync=True) first"
)


def install(module: ModuleType, patches: Patches) -> None:
    scratch = _MegatronScratch()
    # Both `state_dict` and `sharded_state_dict` call this method.
    patches.method(module.MegatronModule, "_save_to_state_dict", scratch.save_to_state_dict)
    library_limits.add_verification_check(lambda: _READ_EARLY if scratch.was_read_early else None)
    CALLERS[_CALLER] = scratch.buffers


class _MegatronScratch:
    """Lists the scratch buffers of distributed optimizers.

    Attributes:
        was_read_early: Whether the script has read weights between an update and their overlapped gather.
    """

    def __init__(self) -> None:
        self.was_read_early = False
        self._overlapping: weakref.WeakSet[Any] = weakref.WeakSet()  # models that gather during forward

    def buffers(self, optimizer: Any, stepping: set[int]) -> ScratchBuffers:
        if optimizer.ddp_config.reuse_grad_buf_for_mxfp8_param_ag:
            return
        updated = set(map(id, optimizer.buffers))  # a chained optimizer has the others, such as the experts'
        has_masters = not optimizer.config.use_precision_aware_optimizer
        viewed = {
            id(parameter.grad.untyped_storage())
            for group in optimizer.optimizer.param_groups
            for parameter in group["params"]
            if parameter.grad is not None
        }
        for model in optimizer.model_chunks:
            will_gather = self._will_gather(model)
            for buffer in (*model.buffers, *model.expert_parallel_buffers):
                is_sharded = buffer.data_parallel_group.size() > 1
                # Megatron has reduced each bucket into this rank's shard, and clears the buffer before the next
                # pass. If the update's gradients are views of that shard, they restore it.
                if is_sharded:
                    is_viewed = id(buffer.grad_data.untyped_storage()) in viewed
                    yield buffer.grad_data, [] if is_viewed else _own_shards(buffer, "grad_data")
                # Transformer Engine writes quantized weights in its own way.
                if not will_gather or any(type(weight) is not nn.Parameter for weight in buffer.params):
                    continue
                if id(buffer) in updated and has_masters and buffer.param_data.itemsize == 2:
                    yield buffer.param_data, []  # the master weights are copied into this rank's shard
                elif is_sharded:
                    yield buffer.param_data, _own_shards(buffer, "param_data")

    def _will_gather(self, model: Any) -> bool:
        """Return whether Megatron gathers all of the model's weights between this update and their next use."""
        if not model.ddp_config.overlap_param_gather:
            return True
        if self.was_read_early or not model.remove_forward_pre_hook_handles or any(_begun_gathers(model)):
            return False
        self._overlapping.add(model)
        return True

    def save_to_state_dict(self, original: Callable[..., Any], module: Any, *args: Any, **kwargs: Any) -> Any:
        self.was_read_early = self.was_read_early or any(
            not all(_begun_gathers(model)) and module in model.modules() for model in self._overlapping
        )
        return original(module, *args, **kwargs)


def _begun_gathers(model: Any) -> list[bool]:
    groups = (*model.bucket_groups, *model.expert_parallel_bucket_groups)
    return [group.param_gather_dispatched for group in groups]


def _own_shards(buffer: Any, attribute: str) -> list[Tensor]:
    group = buffer.data_parallel_group
    return [getattr(bucket, attribute).chunk(group.size())[group.rank()] for bucket in buffer.buckets]
