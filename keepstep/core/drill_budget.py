"""The limits on the training time that drills may take, in transparent mode.

A rank that serves a drill does not train, and the other ranks wait for it. That time is the drill's stall. The
controller starts a drill only if `DrillBudget` has room for its longest possible stall. The rank calls `plan_drill`
before it copies anything, and stops copying at `STOP_AT_S` if the prediction was wrong.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field

MAX_STALL_S = 30.0
STOP_AT_S = 25.0  # leaves time to end the running copy and to free its memory
MAX_PREDICTED_S = 20.0
CACHE_DRILL_STALL_S = 0.1  # the rank only starts a thread

JOB_SHARE = 0.002
# A new job should not wait hours for its first drills. The share overtakes this allowance after 17 hours.
FIRST_ALLOWANCE_S = 120.0
# Periodic drills leave the rest to those that verify the job after a restart, or turn protection on again.
PERIODIC_PART = 0.5

COPY_BYTES_PER_S = 2e9  # into fresh pageable memory
HOST_CHECKSUM_BYTES_PER_S = 3e9
GPU_CHECKSUM_BYTES_PER_S = 200e9
COLLECTIVE_S = 0.0005  # to record one, apart from its bytes


class DrillScope(enum.IntEnum):
    """How much a drill checks. Each scope includes the lower ones."""

    WARM_UP = 0
    RESTORE = 1
    STEPS = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordingVolume:
    """The collectives of the steps that a drill repeats.

    Attributes:
        checksum_bytes: All their inputs and results.
        kept_bytes: Their distinct results, or an upper bound.
    """

    collectives: int
    checksum_bytes: int
    kept_bytes: int
    is_on_gpu: bool

    @property
    def stall_s(self) -> float:
        """The predicted time to record them."""
        checksum_rate = GPU_CHECKSUM_BYTES_PER_S if self.is_on_gpu else HOST_CHECKSUM_BYTES_PER_S
        copying_s = self.kept_bytes / COPY_BYTES_PER_S
        return self.collectives * COLLECTIVE_S + self.checksum_bytes / checksum_rate + copying_s


@dataclass(frozen=True, slots=True)
class DrillPlan:
    """The scope of a drill, and the reason if its cost keeps it from repeating steps.

    Once the steps are recorded, `segment_kinds` are those of the long ones among them.
    """

    scope: DrillScope
    reason: str | None = None
    segment_kinds: tuple[int, ...] = ()


def plan_drill(state_bytes: int, recording: RecordingVolume, room_bytes: int) -> DrillPlan:
    """Return the largest scope that is predicted to fit the stall limit, and `room_bytes` for the recording."""
    limit = f"and drills are planned for at most {MAX_PREDICTED_S:g} s"
    stall_s = state_bytes / COPY_BYTES_PER_S
    if stall_s > MAX_PREDICTED_S:
        work = f"copying its {mebibytes(state_bytes)} of tensors"
        return DrillPlan(DrillScope.WARM_UP, f"{work} would stall the job for {stall_s:.0f} s, {limit}")
    stall_s += recording.stall_s
    work = f"recording {mebibytes(recording.kept_bytes)} from {recording.collectives:,} collectives"
    if stall_s > MAX_PREDICTED_S:
        return DrillPlan(
            DrillScope.RESTORE, f"{work} would raise the job's stall to {stall_s:.0f} s, {limit}"
        )
    if recording.kept_bytes > room_bytes:
        room = f"the {mebibytes(room_bytes)} of host memory that the nodes can spare"
        return DrillPlan(DrillScope.RESTORE, f"{work} needs more than {room}. Give the job more memory")
    return DrillPlan(DrillScope.STEPS)


def mebibytes(size_bytes: int) -> str:
    """Format a size."""
    return f"{-(-size_bytes >> 20):,} MiB"


@dataclass(slots=True, kw_only=True)
class DrillBudget:
    """The stalls of all drills of a job, whatever their outcome.

    Attributes:
        charged_s: Worker -> the total that it last reported.
        spent_s: The sum of those.
        earlier_age_s: The job's age in the ledger's last note. An earlier controller had another clock.
        began_s: When the job's age was 0, on this controller's clock.
    """

    charged_s: dict[int, float] = field(default_factory=dict)
    spent_s: float = 0.0
    earlier_age_s: float = 0.0
    began_s: float | None = None

    def start(self, now_s: float) -> None:
        """Let the job's age count from now, unless it already does."""
        if self.began_s is None:
            self.began_s = now_s - self.earlier_age_s

    def age_s(self, now_s: float) -> float:
        """Return the time since the job could first be drilled. Call `start` first."""
        assert self.began_s is not None
        return now_s - self.began_s

    def charge(self, worker: int, total_s: float) -> None:
        """Replace a worker's total."""
        self.spent_s += total_s - self.charged_s.get(worker, 0.0)
        self.charged_s[worker] = total_s

    def affordable_at_s(self, stall_s: float, part: float = 1.0) -> float:
        """Return from when `part` of the budget covers a further stall of `stall_s`. Call `start` first."""
        assert self.began_s is not None
        needed_s = (self.spent_s + stall_s) / part
        return self.began_s + (0.0 if needed_s <= FIRST_ALLOWANCE_S else needed_s / JOB_SHARE)
