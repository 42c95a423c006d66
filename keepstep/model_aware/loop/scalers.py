"""GradScaler support: a skipped update still passes the commit barrier, and a retry resets the scaler.

The class itself is patched, so that unregistered scalers are detected too. On a replacement they would
continue with a different scale.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

from keepstep.model_aware.state.registry import Protected
from keepstep.model_aware.validation.update_inputs import UNREGISTERED_MESSAGE
from keepstep.patching.pytorch import torch_patches


class Scalers:
    """Connects the protected scalers to the commit barrier."""

    def __init__(self, protected: Protected) -> None:
        self._optimizers = protected.optimizers
        self._known = [
            one
            for one in protected.others.values()
            if isinstance(one, torch.amp.GradScaler) and one.is_enabled()
        ]

    def install(
        self, in_block: Callable[[], bool], reach: Callable[[], None], unsupported: Callable[[str], None]
    ) -> None:
        """Call `reach` after each `scaler.step()` in a block, since a skipped update runs no optimizer hook.

        An unregistered scaler is reported to `unsupported`.
        """
        original = torch.amp.GradScaler.step

        @functools.wraps(original)
        def scaled_step(scaler: torch.amp.GradScaler, *args: Any, **kwargs: Any) -> Any:
            if not in_block():
                return original(scaler, *args, **kwargs)
            if scaler.is_enabled() and not any(scaler is one for one in self._known):
                unsupported(UNREGISTERED_MESSAGE.format(what=type(scaler).__name__, name="scaler"))
            result = original(scaler, *args, **kwargs)
            reach()
            return result

        torch_patches.assign(torch.amp.GradScaler, "step", scaled_step)

    def forget_step(self) -> None:
        """Before a retry, clear each scaler's record that this step's gradients were already unscaled."""
        for scaler in self._known:
            scaler._per_optimizer_states.clear()
        if self._known:
            # A fused optimizer interrupted at the barrier keeps its scale, which the retry would apply twice.
            for optimizer in self._optimizers.values():
                for left in ("grad_scale", "found_inf"):
                    vars(optimizer).pop(left, None)
