"""`Tap` and `Traffic`: the view that drills have of a rank's collectives."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from keepstep.transparent.collectives.operations.calls import CallSummary


@dataclass(slots=True)
class Traffic:
    """The collectives that a tap would have seen, from which a drill's cost is predicted.

    Attributes:
        graphed_calls: The calls of code that is or will be in a CUDA graph, whose collectives no tap sees.
    """

    collectives: int = 0
    input_bytes: int = 0
    output_bytes: int = 0
    graphed_calls: int = 0

    def count(self, call: CallSummary) -> None:
        """Add a collective."""
        self.collectives += 1
        self.input_bytes += call.input_bytes
        self.output_bytes += call.output_bytes


class Tap:
    """Sees a live rank's collectives, or answers those of a drill."""

    def issued(self, channel: str, op: str, inputs: list[Tensor]) -> Callable[[list[Tensor]], None]:
        """Return a function that gets the valid outputs, before the script can see them."""
        return lambda outputs: None

    def answer(self, channel: str, op: str, inputs: list[Tensor], outputs: list[Tensor]) -> bool:
        """Fill `outputs` in a warm-up, or return False."""
        return False
