"""Draw the profile's jobs from a seed. This module starts nothing."""

from __future__ import annotations

import random
from dataclasses import dataclass

PARALLELISMS = ("ddp", "fsdp")
KINDS = ("sleep", "spin", "GIL")
PLACES = ("loader", "validation", "forward", "update")
ONCE, RECURS = "once", "recurs"
# In these two, a rank is first killed at the hang's step.
IN_REPLACEMENT, IN_SURVIVOR = "in the replacement", "in a survivor"
FIRST_STEP, STEPS_BETWEEN = 15, 10  # the script validates at each multiple of five


@dataclass(frozen=True)
class Hang:
    pattern: str
    kind: str
    place: str
    rank: int

    def __str__(self) -> str:
        return f"{self.kind} at {self.place} of rank {self.rank}, {self.pattern}"


@dataclass(frozen=True)
class HangPlan:
    """A job of two ranks in transparent mode. It ends at each hang that recurs, and is resumed once that is cured."""

    parallel: str
    hangs: tuple[Hang, ...]
    device: str = "cpu"

    def __str__(self) -> str:
        return self.parallel

    def by_step(self) -> dict[int, Hang]:
        return {FIRST_STEP + STEPS_BETWEEN * index: hang for index, hang in enumerate(self.hangs)}


def draw(seed: int, number: int, rounds: int, device: str = "cpu") -> HangPlan:
    """Return job `number` of a seed. Two consecutive jobs cover both parallelisms, and four rounds every pattern."""
    choice = random.Random(f"{seed}/{number}")
    patterns = choice.sample((ONCE, RECURS, IN_REPLACEMENT, IN_SURVIVOR), 4)
    parallel = PARALLELISMS[number % len(PARALLELISMS)]
    hangs = []
    for index in range(rounds):
        pattern = patterns[index % len(patterns)]
        # A loader works ahead, so its worker would hang before the kill.
        places = PLACES if pattern in (ONCE, RECURS) else PLACES[1:]
        # A survivor that holds the GIL cannot serve its state, of which a DDP job of two ranks has no other copy.
        kinds = KINDS[:2] if (parallel, pattern) == ("ddp", IN_SURVIVOR) else KINDS
        hangs.append(Hang(pattern, choice.choice(kinds), choice.choice(places), choice.randrange(2)))
    return HangPlan(parallel, tuple(hangs), device)


def draw_gpu(seed: int, number: int, rounds: int) -> HangPlan:
    return draw(seed, number, rounds, "cuda")
