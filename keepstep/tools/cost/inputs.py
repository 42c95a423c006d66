"""What a user says of a cluster and a job, checked once. Times are in hours, money in the price's currency.

Defaults that were measured or published name their source in docs/cost.md; the rest are assumptions, and settable.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

SECOND_H = 1 / 3600
MINUTE_H = 1 / 60
DAY_H = 24.0
YEAR_H = 365 * DAY_H


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureRate:
    """How often a job of a given size is interrupted: a part that grows with its nodes, and one that does not.

    `per_node_day`: interruptions a day and node. `per_job_day`: interruptions a day that any job has, whatever its
    size (a scheduler, a file system, the script's own). Raises ValueError when nothing would ever fail.
    """

    per_node_day: float
    per_job_day: float = 0.0

    def __post_init__(self) -> None:
        for name in ("per_node_day", "per_job_day"):
            if not 0 <= getattr(self, name) < math.inf:
                raise ValueError(f"{name} must be 0 or more, not {getattr(self, name)}")
        if self.per_node_day + self.per_job_day <= 0:
            raise ValueError("a failure rate of 0 leaves nothing to calculate")

    def mttf_h(self, nodes: float) -> float:
        """Mean time to failure, in hours, of a job on that many nodes."""
        return DAY_H / (self.per_node_day * nodes + self.per_job_day)


@dataclass(frozen=True, slots=True, kw_only=True)
class Inputs:
    """One cluster and one job. Raises ValueError, naming the field, when a value makes no sense.

    `interval_h`: training between two checkpoints. `write_h`: how long training stands for one. `detect_h`, `restart_h`:
    from a failure to its discovery, and from there to the first new step (machine replaced, checkpoint loaded).
    `lead_time_h`: until a machine that failed, or its successor, is a spare again.

    Live migration: `spares` units of `spare_gpus` GPUs (a node, or 1 for single ranks); `resolved`: share of the failures
    that it resolves while a spare is there; `recovery_h`: how long training then stands; `overhead`: added to each step.
    In-memory checkpoints: `memory_interval_h`, `memory_write_h`. Replica dropping: `group_gpus` GPUs go when one fails;
    `drop_h`: how long the others stand; `drop_overhead`: added to each step.
    """

    gpus: int
    gpu_hour: float
    mttf_h: float
    node_gpus: int = 8
    interval_h: float = 3.0
    write_h: float = MINUTE_H
    detect_h: float = 0.0
    restart_h: float = 0.25
    lead_time_h: float = DAY_H
    spares: int = 2
    spare_gpus: int = 8
    resolved: float = 0.9
    recovery_h: float = 30 * SECOND_H
    overhead: float = 0.005
    memory_interval_h: float = 5 * MINUTE_H
    memory_write_h: float = SECOND_H
    group_gpus: int = 128
    drop_h: float = 10 * SECOND_H
    drop_overhead: float = 0.01
    job_h: float | None = None
    mfu: float = 0.4

    def __post_init__(self) -> None:
        for name in ("gpus", "node_gpus", "spare_gpus", "group_gpus"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, not {getattr(self, name)}")
        if self.spares < 0:
            raise ValueError(f"spares must be 0 or more, not {self.spares}")
        for name in ("mttf_h", "interval_h", "memory_interval_h"):
            if not 0 < getattr(self, name) < math.inf:
                raise ValueError(f"{name} must be above 0, not {getattr(self, name)}")
        if self.job_h is not None and not 0 < self.job_h < math.inf:
            raise ValueError(f"job_h must be above 0, not {self.job_h}")
        at_least_0 = ("gpu_hour", "write_h", "detect_h", "restart_h", "lead_time_h", "recovery_h", "overhead")
        for name in (*at_least_0, "memory_write_h", "drop_h", "drop_overhead"):
            if not 0 <= getattr(self, name) < math.inf:
                raise ValueError(f"{name} must be 0 or more, not {getattr(self, name)}")
        if not 0 <= self.resolved <= 1:
            raise ValueError(f"resolved must be between 0 and 1, not {self.resolved}")
        if not 0 < self.mfu <= 1:
            raise ValueError(f"mfu must be above 0 and at most 1, not {self.mfu}")

    @property
    def down_h(self) -> float:
        """From a failure to the first new step, the way it is done without live migration."""
        return self.detect_h + self.restart_h

    @property
    def groups(self) -> int:
        """Replica groups of the job; with one there is nothing to drop."""
        return max(1, round(self.gpus / self.group_gpus))
