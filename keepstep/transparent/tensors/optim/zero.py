"""Split a step of `ZeroRedundancyOptimizer` into its local update and the broadcast of the updated parameters.

A failure during an update cannot be repaired. So the broadcast runs after the commit point has ended, as the first
collectives of the next segment, and is replayed like any other.
"""

from __future__ import annotations

import functools
import inspect
import sys
from typing import Any

from torch.optim import Optimizer

from keepstep.patching.pytorch import torch_patches
from keepstep.worker.tensors.zero import inner_optimizer

_postponed: set[int] = set()  # ids of the optimizers whose broadcast waits for `broadcast`


def _zero_class() -> Any:
    module = sys.modules.get("torch.distributed.optim.zero_redundancy_optimizer")
    return getattr(module, "ZeroRedundancyOptimizer", None)


def is_zero(optimizer: Optimizer) -> bool:
    """Return whether this is a `ZeroRedundancyOptimizer` whose `step()` ends with the broadcast."""
    zero = _zero_class()
    return (
        zero is not None
        and isinstance(optimizer, zero)
        and inspect.unwrap(type(optimizer).step) is inspect.unwrap(zero.step)
        and not optimizer._overlap_with_ddp
    )


def local_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer that makes this rank's part of the next update, with its current hyperparameters."""
    return inner_optimizer(optimizer) if is_zero(optimizer) else optimizer


@functools.cache
def _patch() -> None:
    zero = _zero_class()
    original = zero._sync_params

    @functools.wraps(original)
    def _sync_params(self: Optimizer) -> None:
        if id(self) not in _postponed:
            original(self)

    torch_patches.assign(zero, "_sync_params", _sync_params)


def postpone_broadcast(optimizer: Optimizer) -> None:
    """Make `optimizer.step()` return after its local update, until `resume_broadcasts`."""
    if is_zero(optimizer):
        _patch()
        _postponed.add(id(optimizer))


def resume_broadcasts() -> None:
    """Undo `postpone_broadcast`."""
    _postponed.clear()


def broadcast(optimizer: Optimizer) -> None:
    """Exchange the updated partitions, if `optimizer` has any."""
    if is_zero(optimizer):
        zero: Any = optimizer
        zero._sync_params()
