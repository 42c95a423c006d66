"""Events and actions of `keepstep.core.worker.machine`.

The events are produced by the trainer and by the simulator's virtual workers.
"""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.core.types import Generation, Lineage, RecoveryPlan, Vote
from keepstep.core.worker.recovery_plan import VoteTally

# ---- events -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class StepStarted:
    """The next step's block is starting, and its state record has been written."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GradientsCompleted:
    """All of the worker's collectives in this step succeeded, and it is about to enter the commit barrier."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BarrierPassed:
    """The commit barrier's all-reduce succeeded. `pending` is the highest planned generation, or 0."""

    pending: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerCommitted:
    """Before the vote of `generation`, a peer turned out to have applied the step whose gradients this worker holds."""

    generation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectiveFailed:
    """A collective, the commit barrier, a connection or a vote failed."""

    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateTorn:
    """A collective failed inside the optimizer, so the state is invalid. `BlockEnded` must still follow."""

    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockEnded:
    """The step's block ended, so the optimizer, scheduler, RNG, data cursor and zero_grad have all run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Interrupted:
    """The controller announced `generation`; may arrive late, twice or in a masked phase."""

    generation: Generation


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanAnnounced:
    """A planned generation was announced. Its sources signal it in the commit barrier when it is due."""

    generation: Generation


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanDue:
    """Sent to a source: the targets of planned generation `number` hold the state of `step`.

    If `step` is None they cannot catch up in time, and the switch is due regardless.
    """

    number: int
    step: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class StateAdopted:
    """Sent to a target before it has a generation: it holds the full state of `step`, with this lineage."""

    step: int
    lineage: Lineage


@dataclass(frozen=True, slots=True, kw_only=True)
class SafePointReached:
    """The user's thread can start a recovery: it is in the commit barrier, an aside or the loop, or at a
    block's end.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Connected:
    """All members of the generation have arrived, and the inner process groups are connected."""

    generation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class VotesCounted:
    """Every member's vote of `generation` has been counted."""

    generation: int
    tally: VoteTally


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyStarted:
    """A state transfer is about to overwrite the worker's state, which is no longer valid."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyCompleted:
    """The transferred state is complete and verified."""


WorkerMachineEvent = (
    StepStarted
    | GradientsCompleted
    | BarrierPassed
    | PeerCommitted
    | CollectiveFailed
    | UpdateTorn
    | BlockEnded
    | Interrupted
    | PlanAnnounced
    | PlanDue
    | StateAdopted
    | SafePointReached
    | Connected
    | VotesCounted
    | CopyStarted
    | CopyCompleted
)

# ---- actions ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class EnterBarrier:
    """Contribute `pending` to the commit barrier's all-reduce (MAX)."""

    pending: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportFailure:
    """Report a failure in `generation` to the controller."""

    generation: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AbortGroups:
    """Abort the old process groups by closing their connections, so that blocked collectives return."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Connect:
    """Drain, drop and rebuild the inner groups under this generation."""

    generation: Generation


@dataclass(frozen=True, slots=True, kw_only=True)
class CastVote:
    """Publish this vote and collect those of all members."""

    vote: Vote


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplyUpdate:
    """Run optimizer.step() with the current gradients, after the commit barrier or to roll forward."""

    roll: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RedoStep:
    """Restore the state record from the start of the step, and retry it with the same batches."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReceiveState:
    """Copy state from these workers, which hold the same shard at the target step, then send `CopyCompleted`."""

    sources: tuple[int, ...]
    recovery_plan: RecoveryPlan


@dataclass(frozen=True, slots=True, kw_only=True)
class RebuildState:
    """Replay the rank's mirror up to the plan's lineage. Send `CopyStarted` before and `CopyCompleted` after."""

    recovery_plan: RecoveryPlan


@dataclass(frozen=True, slots=True, kw_only=True)
class ServeState:
    """Serve state to these workers, starting at the step boundary."""

    targets: tuple[int, ...]
    recovery_plan: RecoveryPlan


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadCheckpoint:
    """Wait to be killed: no consistent live copy exists, so new workers will load the newest checkpoint."""

    recovery_plan: RecoveryPlan


@dataclass(frozen=True, slots=True, kw_only=True)
class Publish:
    """Every rank is known to hold this many committed steps."""

    step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Leave:
    """Exit; this worker's id is never used again."""

    reason: str


WorkerAction = (
    EnterBarrier
    | ReportFailure
    | AbortGroups
    | Connect
    | CastVote
    | ApplyUpdate
    | RedoStep
    | ReceiveState
    | RebuildState
    | ServeState
    | LoadCheckpoint
    | Publish
    | Leave
)
