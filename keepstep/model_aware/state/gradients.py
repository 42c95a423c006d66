"""Handle gradients that persist across steps, because they are zeroed in place or accumulated over several
steps.

Such gradients are state that a retry and a replacement need. Scripts that set them to None incur no copy.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Mapping, Sequence

from torch import Tensor
from torch.distributed.tensor import DTensor

from keepstep.errors import ProtectionError
from keepstep.worker.mirror.shard.distribution import Sharding, UnusualGradients, has_sharding, zero_gradient
from keepstep.worker.tensors.device_budget import budgeted_copy
from keepstep.worker.tensors.tensors import in_memory_order, local_part

SUFFIX = "/grad"
CAPTURED_BACKWARD = (
    "the interrupted step has captured backward() in a CUDA graph, and a retry would discard the gradients "
    "that this graph writes. Capture it before run.steps()."
)


def gradients_of(parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return views of the local shards of the dense gradients, named for a state transfer."""
    return {
        name + SUFFIX: in_memory_order(local_part(parameter.grad))
        for name, parameter in parameters.items()
        if parameter.grad is not None and not parameter.grad.is_sparse
    }


def fit_gradients(
    parameters: Mapping[str, Tensor], names: Collection[str], shardings: Mapping[str, Sharding]
) -> dict[str, Tensor]:
    """Allocate the gradients in `names`, drop the rest, and return the former.

    Args:
        names: From the source's `gradients_of`.
        shardings: From the source's `GradientSnapshot.shardings`.
    """
    for name, parameter in parameters.items():
        gradient = parameter.grad
        sharding = shardings.get(name)
        if name + SUFFIX not in names:
            parameter.grad = None
        elif gradient is None or gradient.is_sparse or not has_sharding(gradient, parameter, sharding):
            parameter.grad = zero_gradient(parameter, sharding, parameter.dtype)
    return gradients_of(parameters)


class _GradientCopy:
    """A gradient's local values, which are on the host if its GPU has no room for them."""

    def __init__(self, gradient: Tensor) -> None:
        part = local_part(gradient)
        self.values = budgeted_copy(part)
        self._device = part.device
        self._spec = gradient._spec if isinstance(gradient, DTensor) else None

    def new_gradient(self) -> Tensor:
        part = self.values.to(self._device, copy=True)
        return part if self._spec is None else DTensor(part, self._spec, requires_grad=False)

    def fits(self, gradient: Tensor) -> bool:
        """Return whether the values can be copied into `gradient`."""
        if self._spec is not None:
            return isinstance(gradient, DTensor) and gradient.placements == self._spec.placements
        return not self.values.is_sparse


class GradientSnapshot:
    """The gradients at the start of a step. `reused` is set once the script is seen to keep using them."""

    def __init__(self) -> None:
        self.reused = False
        self._is_captured = False  # in this step
        self._found: dict[int, weakref.ref[Tensor]] = {}  # by the parameter's position
        self._copies: dict[int, _GradientCopy] = {}
        self._unusual = UnusualGradients()

    def shardings(self, parameters: Mapping[str, Tensor]) -> dict[str, Sharding]:
        """Return what `fit_gradients` needs to know about the present gradients, besides their names."""
        return self._unusual.find(parameters)

    def save_snapshot(self, parameters: Sequence[Tensor]) -> None:
        """Record the gradients at the start of a step."""
        found = {at: one.grad for at, one in enumerate(parameters) if one.grad is not None}
        self._found, self._copies = {}, {}
        self._is_captured = False
        if self.reused:
            self._copies = {at: _GradientCopy(gradient) for at, gradient in found.items()}
        elif found:
            self._found = {at: weakref.ref(gradient) for at, gradient in found.items()}

    def detect_reuse(self, parameters: Sequence[Tensor]) -> None:
        """Set `reused` if a gradient was neither dropped nor replaced. Call at the commit barrier."""
        for at, old in self._found.items():
            if (gradient := parameters[at].grad) is not None and gradient is old():
                self.reused = True

    def note_captured_backward(self) -> None:
        """Keep the gradients from now on, because each replay of the CUDA graph writes to their memory."""
        self.reused = True
        self._is_captured = True

    def rollback(self, parameters: Sequence[Tensor]) -> None:
        """Restore the gradients before a retry. Raises ProtectionError if that would break a CUDA graph."""
        for at, parameter in enumerate(parameters):
            copy = self._copies.get(at)
            if copy is None:
                if self._is_captured and parameter.grad is not None:
                    raise ProtectionError(CAPTURED_BACKWARD)
                parameter.grad = None  # zeroing would turn -0.0 into 0.0
            elif parameter.grad is None or not copy.fits(parameter.grad):
                parameter.grad = copy.new_gradient()
            else:
                # DDP rounds differently unless it stays a bucket view.
                local_part(parameter.grad).copy_(copy.values)
