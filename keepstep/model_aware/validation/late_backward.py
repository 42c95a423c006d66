"""Reject a backward pass that runs after a block's first `optimizer.step()`.

The commit barrier does not cover its gradients, so a rank that failed during it could not be recovered
exactly. The check applies only if several optimizers are registered.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import torch

from keepstep.model_aware.collectives.registry import reject

LATE_BACKWARD_MESSAGE = (
    "backward() was called after optimizer.step() in the same `with step` block. The step is already "
    "committed, so a failure here could not be recovered exactly. Use a separate block for each "
    "optimizer update, or call every backward() before the first optimizer.step()."
)


def reject_late_backward(
    optimizers: Collection[torch.optim.Optimizer],
    committed: Callable[[], bool],
    unsupported: Callable[[str], None] = reject,
) -> None:
    """Install hooks that call `unsupported` if a parameter receives a gradient while `committed()` is true."""
    if len(optimizers) < 2:
        return

    def on_gradient(_: torch.Tensor) -> None:
        if committed():
            unsupported(LATE_BACKWARD_MESSAGE)

    parameters = {
        id(parameter): parameter
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    for parameter in parameters.values():
        if parameter.is_leaf and parameter.requires_grad:
            parameter.register_post_accumulate_grad_hook(on_gradient)
