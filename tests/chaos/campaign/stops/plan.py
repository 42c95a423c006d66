"""Draw the profile's jobs from a seed. This module starts nothing."""

from __future__ import annotations

import random
from dataclasses import dataclass
from itertools import product

LAYOUTS = tuple(product(("ddp", "fsdp"), ("transparent", "model-aware")))
HOLDS = (
    "sleep",
    "sleep on all ranks",
    "spin",
    "GIL",
    "stopped",
    "validation",
    "validation without collectives",
    "recovery",
)


@dataclass(frozen=True)
class StopPlan:
    """A job of two ranks, which is stopped and resumed once for each of its `holds`."""

    parallel: str
    mode: str
    holds: tuple[str, ...]
    device: str = "cpu"
    has_handler: bool = False  # of SIGTERM

    def __str__(self) -> str:
        return f"{self.mode}, {self.parallel}" + ", own handler" * self.has_handler


def draw(seed: int, number: int, rounds: int, device: str = "cpu") -> StopPlan:
    """Return job `number` of a seed. Four consecutive jobs cover every layout, and ten rounds every hold."""
    choice = random.Random(f"{seed}/{number}")
    parallel, mode = LAYOUTS[number % len(LAYOUTS)]
    holds = list(HOLDS)
    if (parallel, mode) == ("fsdp", "transparent"):  # only its state is also with the agents
        holds.append("GIL on all ranks")
    if device == "cuda":
        holds.append("stuck kernel")
    choice.shuffle(holds)
    return StopPlan(parallel, mode, tuple(holds[:rounds]), device, has_handler=choice.random() < 0.5)


def draw_gpu(seed: int, number: int, rounds: int) -> StopPlan:
    return draw(seed, number, rounds, "cuda")
