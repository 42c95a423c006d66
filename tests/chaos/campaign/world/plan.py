"""Draw the changes and faults of a job from a seed."""

from __future__ import annotations

import itertools
import random
from collections.abc import Collection
from dataclasses import dataclass

RANKS = 2
JOBS = tuple(itertools.product(("own_loop", "with_trainer", "with_lightning"), ("ddp", "fsdp")))
EDITS = ("module", "script", "config")
#: These must cost no step and change no weight.
HARMLESS = ("rotation", *EDITS, "shm", "tmp", "outage", "hang", "uptime", "preemption", "watchdog", "queue")
#: The status must name these. The weights may differ after an upgrade, so it comes last.
NAMED = ("data", "upgrade")
CHANGES = (*HARMLESS, *NAMED)
#: The switches of each node's client of the shared storage. See tests/support/shared_storage.
STORAGES = {
    "nfs": {"cache_s": 30, "overlays": False, "silly_rename": True},
    "limited": {
        "cache_s": 30,
        "overlays": False,
        "locks": "local",
        "hard_links": False,
        "stable_inodes": False,
        "whole_seconds": True,
    },
}


@dataclass(frozen=True)
class WorldRound:
    """A change, and the rank that fails after it."""

    change: str
    rank: int


@dataclass(frozen=True)
class WorldJobPlan:
    script: str
    parallel: str
    storage: str
    rounds: tuple[WorldRound, ...]

    @property
    def changes(self) -> list[str]:
        return [planned.change for planned in self.rounds]

    def __str__(self) -> str:
        return f"{self.script}, {self.parallel}, {self.storage}: {' '.join(self.changes)}"


def draw(seed: int, number: int, rounds: int, changes: Collection[str] = CHANGES) -> WorldJobPlan:
    """Return job `number`, with each of `changes` once, but with at most `rounds` harmless ones."""
    generator = random.Random(f"{seed}/{number}")

    def shuffled(kinds: tuple[str, ...]) -> list[WorldRound]:
        order = generator.sample(kinds, len(kinds))
        drawn = [WorldRound(kind, generator.randrange(RANKS)) for kind in order]
        return [planned for planned in drawn if planned.change in changes]

    script, parallel = JOBS[number % len(JOBS)]
    # Each script and each kind of parallelism meets both storages.
    storage = "limited" if number % 4 in (1, 2) else "nfs"
    harmless = shuffled(HARMLESS)[:rounds]
    named = sorted(shuffled(NAMED), key=lambda planned: NAMED.index(planned.change))
    return WorldJobPlan(script, parallel, storage, (*harmless, *named))
