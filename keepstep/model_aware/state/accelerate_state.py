"""Register Accelerate's gradient accumulation state, which decides in which micro-batch the optimizer steps."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from keepstep.model_aware.state.registry import Protected
from keepstep.worker.process.heap import tracked_objects


class AccumulationState:
    """The micro-batch counter and accumulation settings of one `Accelerator`."""

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator

    def state_dict(self) -> dict[str, Any]:
        """Return the values that `Accelerator.accumulate` reads and writes."""
        names = ("step", "sync_gradients", "gradient_accumulation_steps")
        return {name: getattr(self._accelerator, name) for name in names}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a result of `state_dict`."""
        for name, value in state.items():
            setattr(self._accelerator, name, value)


def protect_accelerators(protected: Protected) -> None:
    """Add the accumulation state of the script's accelerators to the per-rank state."""
    module = sys.modules.get("accelerate.accelerator")
    if module is None or not module.GradientState._shared_state:  # no Accelerator was created
        return
    # `type`, since isinstance would import lazy modules.
    found = [obj for obj in tracked_objects() if issubclass(type(obj), module.Accelerator)]
    registered = {**protected.modules, **protected.optimizers}

    def prepared_names(accelerator: Any) -> list[str]:
        """Return a sort key that orders accelerators the same way in every process."""
        prepared = [*getattr(accelerator, "_models", ()), *getattr(accelerator, "_optimizers", ())]
        prepared += [getattr(one, name, None) for one in prepared for name in ("module", "optimizer")]
        return sorted(name for name, value in registered.items() if any(value is one for one in prepared))

    in_use = found if len(found) == 1 else sorted(filter(prepared_names, found), key=prepared_names)
    for index, accelerator in enumerate(in_use):
        protected.add_per_rank(**{f"Accelerator #{index}": AccumulationState(accelerator)})
