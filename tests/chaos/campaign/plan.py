"""Draw a campaign's jobs and faults from a seed. This module starts and kills nothing."""

from __future__ import annotations

import random
from dataclasses import dataclass
from itertools import product

MODES, PARALLELISMS = ("aware", "transparent"), ("fsdp", "ddp", "hsdp")
RANKS = {"ddp": 3, "hsdp": 4, "fsdp": 3}  # one per node
WEIGHTS = {
    "kill worker": 4,
    "stop worker": 1,
    "kill node": 3,
    "freeze node": 1,
    "partition node": 2,
    "restart agent": 2,
    "lose mirror": 2,
    "restart controller": 1,
    "lose controller": 1,
    "fill node disk": 1,
    "fill checkpoint disk": 1,
}
# These always open an incident, so another fault can follow during its recovery.
LOSE_A_RANK = ("kill worker", "stop worker", "kill node", "freeze node", "partition node")
# These give no proof of a failure, so Keepstep waits for their end if a recovery would lose steps.
SILENT = ("stop worker", "freeze node", "partition node")
PATTERNS = ("single", "pair", "during recovery")


@dataclass(frozen=True)
class Fault:
    """A fault at the worker or node of `rank`, or at the node that holds its mirror or backup."""

    kind: str
    rank: int

    def __str__(self) -> str:
        return (
            self.kind
            if "controller" in self.kind or "checkpoint" in self.kind
            else f"{self.kind} {self.rank}"
        )


@dataclass(frozen=True)
class Round:
    """Faults that hit a healthy job. The second follows `delay_s` after the first, or after its incident opens."""

    pattern: str
    faults: tuple[Fault, ...]
    delay_s: float

    def __str__(self) -> str:
        joint = ", then during the recovery " if self.pattern == "during recovery" else " and "
        return joint.join(map(str, self.faults))


@dataclass(frozen=True)
class JobPlan:
    mode: str
    parallel: str
    rounds: tuple[Round, ...]

    def __str__(self) -> str:
        return f"{self.mode}, {self.parallel}"

    @property
    def ranks(self) -> int:
        return RANKS[self.parallel]


def draw(seed: int, number: int, rounds: int) -> JobPlan:
    """Return job `number` of a seed. Six consecutive jobs cover every mode and parallelism."""
    choice = random.Random(f"{seed}/{number}")
    layouts = list(product(PARALLELISMS, MODES))
    parallel, mode = layouts[number % len(layouts)]
    return JobPlan(mode, parallel, tuple(_draw_round(choice, RANKS[parallel]) for _ in range(rounds)))


def _draw_round(choice: random.Random, ranks: int) -> Round:
    def fault(kinds) -> Fault:
        (kind,) = choice.choices(kinds, [WEIGHTS[kind] for kind in kinds])
        return Fault(kind, choice.randrange(ranks))

    pattern = choice.choice(PATTERNS)
    first = fault(LOSE_A_RANK if pattern == "during recovery" else list(WEIGHTS))
    if pattern == "single":
        return Round(pattern, (first,), 0.0)
    # There is only one controller to lose.
    others = [kind for kind in WEIGHTS if "controller" not in kind or "controller" not in first.kind]
    second = fault(others)
    if pattern == "pair" and second.rank == first.rank and second.kind in LOSE_A_RANK:
        second = Fault(second.kind, (first.rank + 1) % ranks)  # a rank can only be lost once
    return Round(pattern, (first, second), choice.choice((0.0, 0.05, 0.5, 2.0)) * choice.random())
