"""Mixed precision's GradScaler at the gate: an update that it skips is a step, too, and a redo finds it as it was.

One wrap of the class sees all of them, also one that nobody protects: a replacement would go on with a scale of its own.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

from keepstep.trainer.state.registry import Protected
from keepstep.trainer.validation.update_inputs import REFUSAL


class Scalers:
    """The protected scalers, led through the gate."""

    def __init__(self, protected: Protected) -> None:
        self._optimizers = protected.optimizers
        self._known = [
            one
            for one in protected.others.values()
            if isinstance(one, torch.amp.GradScaler) and one.is_enabled()
        ]

    def lead(
        self, in_block: Callable[[], bool], reach: Callable[[], None], unsupported: Callable[[str], None]
    ) -> None:
        """Call `reach` after each `scaler.step()` in a block: where it skips the update no optimizer's hook is heard.

        From then on a scaler that is not protected is reported to `unsupported` there.
        """
        original = torch.amp.GradScaler.step

        @functools.wraps(original)
        def scaled_step(scaler: torch.amp.GradScaler, *args: Any, **kwargs: Any) -> Any:
            if not in_block():
                return original(scaler, *args, **kwargs)
            if scaler.is_enabled() and not any(scaler is one for one in self._known):
                unsupported(REFUSAL.format(what=type(scaler).__name__, name="scaler"))
            result = original(scaler, *args, **kwargs)
            reach()
            return result

        torch.amp.GradScaler.step = scaled_step  # type: ignore[method-assign, assignment]

    def forget_step(self) -> None:
        """Before a redo: a scaler remembers that this step's gradients were unscaled already."""
        for scaler in self._known:
            scaler._per_optimizer_states.clear()
        if self._known:
            # A fused optimizer that was interrupted at the gate keeps the scale, and the next one multiplies it.
            for optimizer in self._optimizers.values():
                for left in ("grad_scale", "found_inf"):
                    vars(optimizer).pop(left, None)
