"""Module state other than tensors: training mode, `requires_grad` flags and extra state."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor, nn

_training, _requires_grad = operator.attrgetter("training"), operator.attrgetter("requires_grad")


class Modes:
    """The `training` flags of `modules` and the `requires_grad` flags of `parameters`."""

    def __init__(self, modules: Iterable[nn.Module], parameters: Iterable[Tensor]) -> None:
        self._submodules = [part for module in modules for part in module.modules()]
        self._parameters = list(parameters)

    def snapshot(self) -> bytes:
        """Return one byte per flag. Called at every step."""
        return bytes(map(_training, self._submodules)) + bytes(map(_requires_grad, self._parameters))

    def restore(self, flags: bytes) -> None:
        """Restore a snapshot from this worker or from a replica."""
        current = self.snapshot()
        if flags == current or len(flags) != len(current):  # a replica may wrap its submodules differently
            return
        for part, training in zip(self._submodules, flags, strict=False):
            part.training = bool(training)  # train() would also change its children
        for parameter, wanted in zip(self._parameters, flags[len(self._submodules) :], strict=True):
            parameter.requires_grad_(bool(wanted))


class ExtraState:
    """Exposes a module's `get_extra_state` and `set_extra_state` as an object that can be registered."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module

    def state_dict(self) -> dict[str, Any]:
        return {"value": self._module.get_extra_state()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._module.set_extra_state(state["value"])


def extra_states(name: str, module: nn.Module) -> dict[str, ExtraState]:
    """Return the extra state of `module` and its submodules, named as in its `state_dict`."""
    return {
        f"{path}._extra_state": ExtraState(part)
        for path, part in module.named_modules(prefix=name)
        if type(part).get_extra_state is not nn.Module.get_extra_state
        and type(part).set_extra_state is not nn.Module.set_extra_state
    }
