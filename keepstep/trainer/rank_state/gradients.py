"""Gradients that outlive a step: zeroed instead of dropped, or summed up for an optimizer that steps less often.

They are state then, which a redo and a replacement need. Most scripts drop them, and pay for no copy.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor

from keepstep.trainer.state.tensors import in_memory_order, local_part

SUFFIX = "/grad"


def gradients_of(parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The local parts of the dense gradients, named for a transfer; no copies."""
    return {
        name + SUFFIX: in_memory_order(local_part(parameter.grad))
        for name, parameter in parameters.items()
        if parameter.grad is not None and not parameter.grad.is_sparse
    }


def fit_gradients(parameters: Mapping[str, Tensor], names: Collection[str]) -> dict[str, Tensor]:
    """Have just those gradients that `gradients_of` has named at a twin. Returns where they can be received."""
    for name, parameter in parameters.items():
        if name + SUFFIX not in names:
            parameter.grad = None
        elif parameter.grad is None or parameter.grad.is_sparse:
            parameter.grad = torch.zeros_like(parameter)
    return gradients_of(parameters)


class OldGradients:
    """The gradients that a step has found. `matter`: the script is known to go on with them."""

    def __init__(self) -> None:
        self.matter = False
        self._found: dict[int, weakref.ref[Tensor]] = {}  # by the parameter's position
        self._copies: dict[int, Tensor] = {}

    def remember(self, parameters: Sequence[Tensor]) -> None:
        """At the step's start."""
        found = {at: one.grad for at, one in enumerate(parameters) if one.grad is not None}
        self._found, self._copies = {}, {}
        if self.matter:
            self._copies = {at: gradient.detach().clone() for at, gradient in found.items()}
        elif found:
            self._found = {at: weakref.ref(gradient) for at, gradient in found.items()}

    def look(self, parameters: Sequence[Tensor]) -> None:
        """At the gate: they matter once a block has neither dropped nor replaced one."""
        for at, old in self._found.items():
            if (gradient := parameters[at].grad) is not None and gradient is old():
                self.matter = True

    def put_back(self, parameters: Sequence[Tensor]) -> None:
        """Before a redo."""
        for at, parameter in enumerate(parameters):
            copy = self._copies.get(at)
            if copy is None:
                parameter.grad = None  # zeroing would turn -0.0 into 0.0
            elif parameter.grad is None or copy.is_sparse:
                parameter.grad = copy.clone()
            else:
                parameter.grad.detach().copy_(copy)  # DDP rounds otherwise once it is no view of its bucket
