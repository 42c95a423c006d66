"""Order the commit barrier among an optimizer's step pre-hooks.

The script's pre-hooks normally run before the barrier: they may communicate, and their changes to gradients,
buffers and per-rank state are undone with an interrupted step. Changes to weights cannot be undone, so hooks
that make them run after the barrier, as part of the update.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from keepstep.worker.tensors.tensors import local_part, version

# Hooks are observed in the steps that are never retried. A spare's warm-up has as many.
OBSERVED_STEPS = 2
_SAMPLED_VALUES = 16


class BarrierHook:
    """Runs `barrier`, a step pre-hook, for every optimizer.

    Args:
        barrier: The hook that enters the commit barrier.
        weights: Returns the tensors that an interrupted step cannot restore.
        after_late_hooks: Called after the script's hooks, if they ran after the barrier.
    """

    def __init__(
        self,
        barrier: Callable[[Optimizer, Any, Any], Any],
        weights: Callable[[], Iterable[Tensor]],
        after_late_hooks: Callable[[Optimizer], None] = lambda optimizer: None,
    ) -> None:
        self._barrier = barrier
        self._weights = weights
        self._after_late_hooks = after_late_hooks
        self._barrier_first: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._appended: weakref.WeakKeyDictionary[Optimizer, RemovableHandle] = weakref.WeakKeyDictionary()
        self._before: list[Any] | None = None
        self._steps = 0
        self.changed_weights = False  # in the current step, before the barrier
        self.handle = register_optimizer_step_pre_hook(self._before_hooks)

    def barrier_passed(self) -> None:
        """Call once per step."""
        self._steps += 1
        self.changed_weights = False

    def _before_hooks(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        if self._appended and optimizer in self._appended:
            self._appended.pop(optimizer).remove()
        global_hooks = self.handle.hooks_dict_ref() or {}
        hooks_follow = optimizer._optimizer_step_pre_hooks or next(reversed(global_hooks)) != self.handle.id
        if hooks_follow and optimizer in self._barrier_first:
            self._appended[optimizer] = optimizer.register_step_pre_hook(
                lambda one, *_: self._after_late_hooks(one)
            )
        if not hooks_follow or optimizer in self._barrier_first:
            return self._barrier(optimizer, args, kwargs)
        self._before = self._sample_weights() if self._steps < OBSERVED_STEPS else None
        # PyTorch iterates over the optimizer's own hooks after the global ones, so this one runs last.
        self._appended[optimizer] = optimizer.register_step_pre_hook(self._after_hooks)
        return None

    def _after_hooks(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        if self._before is not None and self._before != self._sample_weights():
            self._barrier_first.add(optimizer)
            self.changed_weights = True
        return self._barrier(optimizer, args, kwargs)

    def _sample_weights(self) -> list[Any]:
        # Values as well as versions: writing through `.data` leaves the version unchanged.
        return [(version(tensor), _sample(tensor)) for tensor in self._weights()]


def _sample(tensor: Tensor) -> str:
    local = local_part(tensor).detach()
    if type(local) is not Tensor or local.layout is not torch.strided or not local.data_ptr():
        return ""
    flat = local.reshape(-1)
    return str(flat[:: max(1, flat.numel() // _SAMPLED_VALUES)].tolist())  # as text, NaN equals NaN
