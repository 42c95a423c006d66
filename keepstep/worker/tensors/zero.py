"""Inspect a `ZeroRedundancyOptimizer`, which updates one partition of the parameters on each rank.

A rank's own state is its partition and the inner optimizer's state. Its other parameters are copies, which a
broadcast refreshes after each update.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch.distributed as dist
from torch import Tensor


def is_zero(optimizer: object) -> bool:
    """Compare class names, because importing `torch.distributed.optim` is slow and warns."""
    return any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__)


def owned_parameters(zero: Any) -> list[Tensor]:
    """Return the parameters that this rank updates."""
    return [parameter for group in zero.optim.param_groups for parameter in group["params"]]


def copied_parameters(optimizers: Iterable[Any]) -> list[Tensor]:
    """Return the parameters that the broadcasts of `optimizers` overwrite on this rank."""
    found = []
    for zero in optimizers:
        owned = set(map(id, owned_parameters(zero)))
        for group in zero.param_groups:
            found += [
                one
                for one in group["params"]
                if id(one) not in owned and (one.requires_grad or not zero.parameters_as_bucket_view)
            ]
    return found


def inner_optimizer(zero: Any) -> Any:
    """Return the inner optimizer, with the hyperparameters that the next update will use."""
    zero._sync_param_groups(zero.param_groups, zero.optim.param_groups)
    return zero.optim


def adopt_rank(zero: Any) -> None:
    """Switch to the partition of this process's new rank, when a hot spare is promoted.

    The inner optimizer is changed in place, because it is registered. Its state is restored afterwards.
    """
    zero.rank, zero.global_rank = dist.get_rank(zero.process_group), dist.get_rank()
    partition = zero._partition_parameters()[zero.rank]
    zero.optim.state.clear()
    # The old groups are the cached partition's own dictionaries, so they must not be modified.
    zero.optim.param_groups = [
        {**old, "params": list(new["params"])}
        for old, new in zip(zero.optim.param_groups, partition, strict=True)
    ]
