"""Make DDP and FSDP2 wrappers reusable after a step that was aborted or ended with an exception.

Without a reset, DDP's reducer still waits for the gradients of the interrupted backward and raises in the
next forward, and FSDP2 silently computes wrong losses. Call `reset` on **all** ranks, including a
replacement, and only after all in-flight Work is drained: an old all-reduce would write into reused buckets.
"""

from __future__ import annotations

from collections.abc import Iterable

from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.nn.parallel import DistributedDataParallel

from keepstep.worker.process import torch_internals
from keepstep.worker.tensors import legacy_fsdp
from keepstep.worker.tensors.wrappers import find_wrappers, with_wrappers


def reset(modules: Iterable[nn.Module]) -> None:
    """Discard the interrupted step in every wrapper in `modules`. Idempotent.

    FSDP2's internally accumulated gradients are dropped. `.grad` is not changed.
    """
    for wrapper in find_wrappers(modules):
        if isinstance(wrapper, DistributedDataParallel):
            _reset_ddp(wrapper)
        else:
            assert isinstance(wrapper, FSDPModule)
            _reset_fsdp(wrapper)


def _reset_ddp(wrapper: DistributedDataParallel) -> None:
    """Make all ranks rebuild their buckets in the next iterations, because the layout affects rounding."""
    wrapper._update_process_group(wrapper.process_group)
    # This flag makes the next forward broadcast buffers. It is False after a micro-batch under no_sync(), but
    # a replacement starts at the first micro-batch and would wait for a broadcast that never comes.
    wrapper.require_forward_param_sync = True


def _reset_fsdp(root: FSDPModule) -> None:
    state = root._get_fsdp_state()
    if not state._is_root:
        return  # None: it has never run. False: a submodule, which is reset through its root.
    assert isinstance(root, nn.Module)
    parameters = [
        parameter
        for module in root.modules()
        if isinstance(module, FSDPModule)
        for group in legacy_fsdp.parameter_groups(module._get_fsdp_state())
        for parameter in group.fsdp_params
    ]
    # PyTorch 2.16 drops these too, but a rank that missed a committed update still has to apply them.
    gradients = [parameter.sharded_param.grad for parameter in parameters]
    if hasattr(root, "reset_iter_state"):
        root.reset_iter_state()
    else:
        legacy_fsdp.reset_iteration(state)
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.sharded_param.grad = gradient
        # Earlier releases keep the interrupted step's gradients on the unsharded parameters.
        if hasattr(parameter, "_unsharded_param"):
            parameter._unsharded_param.grad = None
        if parameter.unsharded_accumulated_grad is not None:
            parameter.unsharded_accumulated_grad = None


def unsupported_reason() -> str | None:
    """Return why this PyTorch version cannot reset the script's wrappers, or None if it can."""
    if any(isinstance(module, FSDPModule) for module in with_wrappers()):
        return torch_internals.why_unavailable(torch_internals.FSDP_RESET)
    return None
