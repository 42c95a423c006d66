"""Make the functions of torch.distributed that inspect a group's type or backend work with elastic groups."""

from __future__ import annotations

import functools
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d

from keepstep.patching.pytorch import torch_patches


class BackendView:
    """The result of `_get_backend`. The real backend is replaced at every recovery, so callers must not hold
    it.
    """

    supports_coalescing = supports_splitting = supports_shrinking = supports_time_estimate = False

    def __init__(self, group: Any, device: torch.device) -> None:
        self._name = group.backend_name if device.type == "cuda" else "gloo"
        self.rank = group.rank
        self.size = group.size
        self._set_default_timeout = group.set_timeout

    def name(self) -> str:
        return self._name

    def supports_tensor_alloc(self, device: torch.device) -> bool:
        return False

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"the backend's {name} is not available under Keepstep, which replaces the backend at every recovery"
        )


def install(group_type: type[Any]) -> None:
    """Patch torch.distributed for groups of `group_type`, once."""
    check, barrier = c10d._check_p2p_op_list, c10d.monitored_barrier
    if hasattr(check, "__wrapped__"):
        return

    # batch_isend_irecv calls this first. Patching it also reaches code that has already imported that function.
    @functools.wraps(check)
    def check_and_group(operations: Any) -> None:
        check(operations)
        group = operations[0].group or dist.group.WORLD
        if isinstance(group, group_type) and operations[0].tensor.is_cuda:
            group.start_batch(len(operations))

    @functools.wraps(barrier)
    def monitored_barrier(group: Any = None, timeout: Any = None, wait_all_ranks: bool = False) -> Any:
        if isinstance(resolved := group or dist.group.WORLD, group_type):
            if isinstance(timeout, int | float):
                timeout = timedelta(seconds=timeout)
            return resolved.monitored_barrier(timeout, wait_all_ranks)
        return barrier(group, timeout, wait_all_ranks)

    torch_patches.assign(c10d, "_check_p2p_op_list", check_and_group)
    torch_patches.assign_everywhere(barrier, monitored_barrier)
