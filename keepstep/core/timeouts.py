"""Default timeouts of recovery and migration, scaled by a job's ranks, step time, state size and start-up time."""

from __future__ import annotations

import enum
import statistics
from dataclasses import dataclass

MAX_TIMEOUT_S = 86_400.0
# PyTorch's default timeouts of process groups.
GLOO_TIMEOUT_S = 1800.0
NCCL_TIMEOUT_S = 600.0
SLOW_COPY_BYTES_PER_S = 100e6  # gigabit Ethernet
# All ranks dial the store at once, and its agent does their handshakes one at a time.
HANDSHAKE_S_PER_RANK = 0.01
_KEPT_INTERVALS = 8


class TimeoutEffect(enum.IntEnum):
    """The effect of a process group's timeout on the rank that waits. A higher value is worse."""

    IS_CAUGHT = 0  # a collective of an additional gloo group raises, and the script has a handler for that
    ENDS_PROTECTION = 1  # only the commit barrier gives way, and the script may not need the late rank
    RAISES = 2  # a gloo collective raises, now or in the next step
    EXITS = 3  # as after any timeout of NCCL


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """Measurements of one rank, 0 if unknown.

    `startup_s` runs from process start to the second update. `setup_s` is the part of it after the ranks have met, and
    so leaves out the imports.
    """

    step_s: float = 0.0
    state_bytes: int = 0
    startup_s: float = 0.0
    nccl_setup_s: float = 0.0  # of its slowest communicator
    setup_s: float = 0.0

    def merged(self, other: Workload) -> Workload:
        """Return the larger value of each measurement."""
        return Workload(
            step_s=max(self.step_s, other.step_s),
            state_bytes=max(self.state_bytes, other.state_bytes),
            startup_s=max(self.startup_s, other.startup_s),
            nccl_setup_s=max(self.nccl_setup_s, other.nccl_setup_s),
            setup_s=max(self.setup_s, other.setup_s),
        )


@dataclass(frozen=True, slots=True)
class TimeoutRule:
    """A timeout that allows for a number of steps, state copies, worker start-ups, NCCL setups and ranks."""

    minimum_s: float
    steps: float = 0.0
    copies: float = 0.0
    startups: float = 0.0
    nccl_setups: float = 0.0
    per_rank_s: float = 0.0

    def timeout_s(self, workload: Workload, world_size: int = 0) -> float:
        scaled_s = (
            self.steps * workload.step_s
            + self.copies * workload.state_bytes / SLOW_COPY_BYTES_PER_S
            + self.startups * workload.startup_s
            + self.nccl_setups * workload.nccl_setup_s
            + self.per_rank_s * world_size
        )
        return max(self.minimum_s, min(scaled_s, MAX_TIMEOUT_S))


# By their names in --timeouts; docs/reference/timeouts.md describes them.
RULES = {
    "members": TimeoutRule(600.0, steps=10, copies=1, startups=3),
    "abort": TimeoutRule(60.0, steps=4),
    "connect": TimeoutRule(15.0, per_rank_s=0.05),
    "communicator": TimeoutRule(120.0, nccl_setups=4),
    "collective": TimeoutRule(15.0),
    "stall": TimeoutRule(30.0, steps=8),
    "vote": TimeoutRule(120.0, steps=10),
    "offer": TimeoutRule(120.0, steps=10, copies=1),
    "copy": TimeoutRule(3600.0, copies=10),
    "proof": TimeoutRule(30.0, steps=4, copies=0.25),
    "switch": TimeoutRule(60.0, steps=10, copies=1),
    "setup": TimeoutRule(3600.0),
    "resize": TimeoutRule(30.0),  # torchrun's last_call_timeout
}
DRAIN = TimeoutRule(20.0, steps=15, copies=1, startups=1.5)


@dataclass(slots=True)
class StepTimer:
    """The recent step time, from progress reports. It is a median, so that a recovery does not distort it."""

    last: tuple[int, float] | None = None
    intervals_s: tuple[float, ...] = ()

    def observe(self, step: int, now_s: float) -> None:
        if self.last is not None:
            last_step, last_s = self.last
            if step == last_step:
                return
            if step > last_step > 0:
                interval_s = (now_s - last_s) / (step - last_step)
                self.intervals_s = (*self.intervals_s, interval_s)[-_KEPT_INTERVALS:]
        self.last = step, now_s

    @property
    def step_s(self) -> float:
        return statistics.median_low(self.intervals_s or [0.0])
