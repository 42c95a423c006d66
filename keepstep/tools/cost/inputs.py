"""Validated inputs of the cost model. Times are in hours, and money is in the currency of the price.

keepstep/tools/cost/README.md gives the sources of measured and published defaults. The others are adjustable assumptions.
The command takes `overhead` and `recovery_h` from `defaults.py` instead.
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
    """A job's failure rate: one part that grows with its size, and one that does not.

    Raises ValueError if a rate is negative or both are zero.

    Attributes:
        per_node_day: Interruptions per node and day.
        per_job_day: Interruptions per day at any size, such as from the scheduler, storage or the script.
    """

    per_node_day: float
    per_job_day: float = 0.0

    def __post_init__(self) -> None:
        for name in ("per_node_day", "per_job_day"):
            if not 0 <= getattr(self, name) < math.inf:
                raise ValueError(f"{name} must be 0 or more, not {getattr(self, name)}")
        if self.per_node_day + self.per_job_day <= 0:
            raise ValueError("the failure rate must be above 0")

    def mttf_h(self, nodes: float) -> float:
        """Return the mean time to failure, in hours, of a job on this many nodes."""
        return DAY_H / (self.per_node_day * nodes + self.per_job_day)


@dataclass(frozen=True, slots=True, kw_only=True)
class Inputs:
    """A cluster and a job. Raises ValueError, which names the field, for an invalid value.

    Attributes:
        interval_h: Training time between checkpoints.
        write_h: How long training pauses to write a checkpoint.
        detect_h: Time from a failure to its detection.
        restart_h: Time from detection to the first new step, including replacement and loading.
        lead_time_h: Time until a failed machine, or its replacement, is a spare again.
        spares: Number of spares for live migration.
        spare_gpus: GPUs per spare: those of a node, or 1 for single ranks.
        resolved: Share of failures that live migration resolves, of those that leave a copy of the state.
        crashes: Share of failures after which the rank restarts on its own GPU. The others need a machine.
        host_losses: Share of failures that make a node's memory unreachable.
        local_mirrors: Each mirror is on its rank's node, so that a host loss rolls back.
        recovery_h: How long training pauses for a live migration that does not wait for a machine.
        overhead: Time that live migration adds to a step, relative to the step without it.
        memory_interval_h: Training time between in-memory checkpoints.
        memory_write_h: How long training pauses to write an in-memory checkpoint.
        group_gpus: GPUs per replica group, all of which are dropped when one fails.
        drop_h: How long the other groups pause when one is dropped.
        drop_overhead: Step time overhead of replica dropping.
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
    crashes: float = 0.18
    host_losses: float = 0.18
    local_mirrors: bool = False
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
        for name in ("resolved", "crashes", "host_losses"):
            if not 0 <= getattr(self, name) <= 1:
                raise ValueError(f"{name} must be between 0 and 1, not {getattr(self, name)}")
        if round(self.crashes + self.uncovered, 9) > 1:
            raise ValueError(
                f"crashes and host_losses must add up to at most 100%, not {self.crashes + self.uncovered:.1%}"
            )
        if not 0 < self.mfu <= 1:
            raise ValueError(f"mfu must be above 0 and at most 1, not {self.mfu}")

    @property
    def down_h(self) -> float:
        """The time from a failure to the first new step, without live migration."""
        return self.detect_h + self.restart_h

    @property
    def uncovered(self) -> float:
        """The share of failures that take a rank's mirror with it."""
        return self.host_losses if self.local_mirrors else 0.0

    @property
    def groups(self) -> int:
        """The number of replica groups. Replica dropping needs at least two."""
        return max(1, round(self.gpus / self.group_gpus))
