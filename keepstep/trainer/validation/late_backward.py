"""A backward behind a block's first update, for the second one's sake: refused as soon as it begins.

What it computes is no part of what the gate has committed: a rank that died in it could not be replaced exactly.
Looked for only where several optimizers are protected.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import torch

from keepstep.trainer.distributed.registry import reject

REFUSAL = (
    "a backward after optimizer.step() in the same block, for another optimizer: the gate has passed, and a rank that "
    "died now could not be replaced exactly. Give each update a block of its own, or call every backward before the "
    "first optimizer.step()."
)


def refuse_later_backward(
    optimizers: Collection[torch.optim.Optimizer],
    committed: Callable[[], bool],
    unsupported: Callable[[str], None] = reject,
) -> None:
    """Call `unsupported` in any backward that reaches one of their parameters while `committed()`."""
    if len(optimizers) < 2:
        return

    def arrived(_: torch.Tensor) -> None:
        if committed():
            unsupported(REFUSAL)

    parameters = {
        id(parameter): parameter
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    for parameter in parameters.values():
        if parameter.is_leaf and parameter.requires_grad:
            parameter.register_post_accumulate_grad_hook(arrived)
