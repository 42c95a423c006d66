"""Draw the jobs and disturbances of the healthy profile from a seed. This module starts and stops nothing."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, replace

RANKS = {"one node": 2, "network": 3, "slurm": 2}  # by site; the last two have one rank per node
DURATIONS_S = (2, 3, 5, 8, 15, 25, 40)
WORK_S = 45  # outlasts the windows of the slow-rank policy, and NCCL's retries
VERY_LONG_S = 630  # outlasts each default timeout of ten minutes

PAUSES = ("pause rank", "pause all ranks", "pause controller", "pause job")
STORAGE = ("slow storage", "blocked storage")
ON_NETWORK = ("pause agent", "pause node", "link outage", "link outage of node 0", "switch outage")
WORK = ("long transfer", "unequal work", "queued kernels")
UNTIL_REPLACED = "pause rank until replaced"


@dataclass(frozen=True)
class Disturbance:
    """An event that ends by itself, and that a job survives under torchrun.

    Attributes:
        phase: The script's "setup", its "steps", or the "ending" that follows them.
        rank: Selects the process or node, if the kind leaves a choice.
    """

    kind: str
    phase: str = "steps"
    duration_s: float = 0
    rank: int = 0

    def __str__(self) -> str:
        duration = f" for {self.duration_s:g} s" if self.duration_s else ""
        return f"{self.kind}{duration} ({self.phase}, rank {self.rank})"


@dataclass(frozen=True)
class HealthyJobPlan:
    """A job. Its setup and its ending each have at most one disturbance."""

    site: str
    parallel: str
    spares: int = 0
    protected: bool = True
    device: str = "cpu"
    disturbances: tuple[Disturbance, ...] = ()

    def __str__(self) -> str:
        protection = "protected" if self.protected else "unprotected"
        return f"{self.site}, {self.device}, {self.parallel}, {protection}, spares {self.spares}"

    @property
    def ranks(self) -> int:
        return RANKS[self.site]

    def including(self, kind: str, phase: str = "steps", duration_s: float = 0) -> HealthyJobPlan:
        return replace(self, disturbances=(*self.disturbances, Disturbance(kind, phase, duration_s)))

    def during(self, phase: str) -> list[Disturbance]:
        return [disturbance for disturbance in self.disturbances if disturbance.phase == phase]

    def possible_kinds(self, phase: str) -> list[str]:
        if self.site == "slurm":
            return ["scontrol suspend"]
        kinds = [*PAUSES, *STORAGE, "blocked console", "long transfer"]
        if self.site == "network":
            kinds += ON_NETWORK
        if phase == "steps":
            kinds += ["pause loader worker", "unequal work"]
            if self.spares:
                kinds.append("pause spare")
            if self.device == "cuda":
                kinds.append("queued kernels")
        return kinds


# Every seed has the hardest cases. The two longest jobs come first, so that the others can run beside them.
CPU_JOBS = (
    HealthyJobPlan("one node", "fsdp", spares=1).including("long transfer", "ending", VERY_LONG_S),
    HealthyJobPlan("slurm", "ddp", spares=1).including("scontrol suspend", "steps", VERY_LONG_S),
    HealthyJobPlan("network", "fsdp", spares=2).including("switch outage", "steps", 40),
    HealthyJobPlan("network", "ddp").including("link outage of node 0", "steps", 40),
    HealthyJobPlan("network", "ddp", spares=1).including("link outage", "steps", 40),
    HealthyJobPlan("network", "fsdp").including("pause controller", "steps", 40),
    HealthyJobPlan("network", "ddp", spares=1, protected=False),
    HealthyJobPlan("network", "fsdp", protected=False),
    HealthyJobPlan("one node", "ddp", protected=False),
    HealthyJobPlan("one node", "fsdp", spares=1, protected=False),
)
GPU_JOBS = (
    HealthyJobPlan("one node", "ddp", spares=1, device="cuda").including(UNTIL_REPLACED),
    HealthyJobPlan("network", "fsdp", spares=1, device="cuda").including(UNTIL_REPLACED),
    HealthyJobPlan("one node", "fsdp", device="cuda").including("queued kernels", "steps", WORK_S),
)


def draw(seed: int, number: int, rounds: int, jobs: tuple[HealthyJobPlan, ...] = CPU_JOBS) -> HealthyJobPlan:
    """Return job `number` of a seed, filled up to `rounds` disturbances, but to at least one in each phase.

    Each is of a kind that the seed's jobs have used least so far, so a few jobs cover all kinds.
    """
    generator = random.Random(seed)
    used: Counter[str] = Counter()
    plans = [_fill(jobs[index % len(jobs)], rounds, generator, used) for index in range(number + 1)]
    return plans[-1]


def draw_gpu(seed: int, number: int, rounds: int) -> HealthyJobPlan:
    """Like `draw`, for the jobs on the CUDA stub."""
    return draw(seed, number, rounds, GPU_JOBS)


def _fill(job: HealthyJobPlan, rounds: int, generator: random.Random, used: Counter[str]) -> HealthyJobPlan:
    disturbances = list(job.disturbances)
    for phase, count in (("setup", 1), ("steps", max(1, rounds - 2)), ("ending", 1)):
        for _ in range(count - len(job.during(phase))):
            kinds = job.possible_kinds(phase)
            generator.shuffle(kinds)
            kind = min(kinds, key=used.__getitem__)
            used[kind] += 1
            duration_s = WORK_S if kind in WORK else generator.choice(DURATIONS_S)
            disturbances.append(Disturbance(kind, phase, duration_s, generator.randrange(job.ranks)))
    return replace(job, disturbances=tuple(disturbances))
