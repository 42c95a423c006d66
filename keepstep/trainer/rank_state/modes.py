"""What steers a model besides its tensors: `train()` or `eval()`, frozen parameters, and modules' extra state."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor, nn

_training, _requires_grad = operator.attrgetter("training"), operator.attrgetter("requires_grad")


class Modes:
    """Which parts of `modules` train, and which of `parameters` want a gradient."""

    def __init__(self, modules: Iterable[nn.Module], parameters: Iterable[Tensor]) -> None:
        self._parts = [part for module in modules for part in module.modules()]
        self._parameters = list(parameters)

    def take(self) -> bytes:
        """A byte for each: it is asked at every step."""
        return bytes(map(_training, self._parts)) + bytes(map(_requires_grad, self._parameters))

    def give(self, taken: bytes) -> None:
        """Make them what `take` has found, here or at a twin."""
        own = self.take()
        if taken == own or len(taken) != len(own):  # a twin may have wrapped its parts otherwise
            return
        for part, training in zip(self._parts, taken, strict=False):
            part.training = bool(training)  # train() would reach its children, too
        for parameter, wanted in zip(self._parameters, taken[len(self._parts) :], strict=True):
            parameter.requires_grad_(bool(wanted))


class ExtraState:
    """What one module adds to its `state_dict` by `get_extra_state`, as an object that can be protected."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module

    def state_dict(self) -> dict[str, Any]:
        return {"value": self._module.get_extra_state()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._module.set_extra_state(state["value"])


def extra_states(name: str, module: nn.Module) -> dict[str, ExtraState]:
    """Those within a protected module, named as in its `state_dict`."""
    return {
        f"{path}._extra_state": ExtraState(part)
        for path, part in module.named_modules(prefix=name)
        if type(part).get_extra_state is not nn.Module.get_extra_state
        and type(part).set_extra_state is not nn.Module.set_extra_state
    }
