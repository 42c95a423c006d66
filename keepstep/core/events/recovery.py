"""Events about failed workers and the steps of a recovery."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.message import AgentEvent, Event, GenerationEvent, ResentEvent, message
from keepstep.core.repeated_step import StepComparison
from keepstep.core.timeouts import TimeoutEffect

# ---- worker failures ------------------------------------------------------------------------------


@message("WorkerExited")
class WorkerExited(AgentEvent):
    """A worker's process exited.

    Attributes:
        status: As in `subprocess` (negative for a signal), or None if unknown, as for an adopted worker.
        phase: The main thread's phase. Like `step`, it is read from the worker's shared-memory segment.
        published: The highest value in any segment on that node.
        gone: False if the process has stopped working but still holds its slot. A second event then frees the
            slot.
        machine_error: The error of a disk or a GPU in its last output, if it exited before the first generation.
    """

    worker: int
    status: int | None
    step: int = 0
    phase: str = ""
    published: int = 0
    first_evidence_s: float | None = None
    oom_killed: bool = False
    gone: bool = True
    machine_error: str = ""


@message("WorkerSuspected")
class WorkerSuspected(AgentEvent):
    """A live worker is stopped, or is hung while other ranks wait for it. `evidence` holds diagnostics."""

    worker: int
    reason: str
    published: int = 0
    evidence: Mapping[str, Any] = field(default_factory=dict)
    first_evidence_s: float | None = None


@message("WorkerContinued")
class WorkerContinued(AgentEvent):
    """A worker that was suspected runs again."""

    worker: int


@message("ScriptTimeoutsChanged")
class ScriptTimeoutsChanged(ResentEvent):
    """A rank's longest process group timeout, and how long its NCCL retransmits (0 without NCCL)."""

    worker: int
    timeout_s: float
    nccl_retries_s: float = 0.0


@message("Complained")
class FailureReported(GenerationEvent):
    """A collective, connection or state transfer failed in `generation`. The agent sets `first_evidence_s`."""

    worker: int
    generation: int
    reason: str
    step: int = 0
    published: int = 0
    first_evidence_s: float | None = None


# ---- recovery -------------------------------------------------------------------------------------


@message("VerdictReached")
class RecoveryPlanned(GenerationEvent):
    """A member computed the recovery plan of `generation`.

    `course` is the member's own `Course`. `recomputed` is the number of steps that it will compute again;
    None means one if it keeps its state and zero otherwise.
    """

    worker: int
    generation: int
    target: int | None
    course: str
    reason: str
    connect_s: float
    vote_s: float
    bit_exact: bool = True
    recomputed: int | None = None


@message("NodeVerdict")
class NodeRecoveryPlanned(AgentEvent):
    """`RecoveryPlanned` events from one node that differ only in their timings (worker -> seconds)."""

    node: str
    generation: int
    target: int | None
    course: str
    reason: str
    connected_s: Mapping[int, float]
    voted_s: Mapping[int, float]
    bit_exact: bool = True
    recomputed: int | None = None


@message("StateReceived")
class StateReceived(GenerationEvent):
    """A replacement received and verified its state from the workers in `sources`.

    `bit_exact` is False if no state record of the rank matched, so its RNG state and data position come from
    a replica. After a rebuild there are no sources: `mirror` is the node that held the state, and `replayed`
    the number of updates that were applied to it.
    """

    worker: int
    generation: int
    transfer_s: float
    bytes: int
    sources: tuple[int, ...]
    bit_exact: bool = True
    mirror: str = ""
    replayed: int = 0


@message("Resumed")
class Resumed(GenerationEvent):
    """A member committed its first new step in `generation`. `comparison` is with its predecessor's attempt at it."""

    worker: int
    generation: int
    step: int
    comparison: StepComparison | None = None


@message("NodeResumed")
class NodeResumed(AgentEvent):
    """`Resumed` events from one node. `steps` maps each worker to its committed steps."""

    node: str
    generation: int
    steps: Mapping[int, int]
    comparisons: Mapping[int, StepComparison] = field(default_factory=dict)  # by worker


@dataclass(frozen=True, slots=True, kw_only=True)
class RanksAwaited(Event):
    """Some ranks have waited for others for `waited_s`. `text` names the latter, and is None once the wait is over."""

    text: str | None = None
    waited_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectiveStalled(Event):
    """All members have entered a collective that does not advance, and could repeat it. `worker` is one of them."""

    worker: int
    generation: int
    reason: str
    stalled_s: float


@message("RanksStalled")
class RanksStalled(Event):
    """The job makes no progress. The mappings say how long workers have stood still, and none is in two of them.

    Attributes:
        in_kernel_s: The GPU is busy, but not with a collective.
        in_collective_s: The GPU has reached a collective.
        on_host_s: The host waits for peers.
        holding_gil_s: Native code holds the GIL and shows no sign of work.
        running_s: The time from the last step to the stall.
        stuck_collective: In a GPU job, the name of a collective that is open on all its members for far too long.
        overdue_s: The length of a process group's timeout that has passed.
        timeout_is_fatal: That timeout is about to end the job, or to fail a collective that lacks nobody.
    """

    generation: int
    in_kernel_s: Mapping[int, float] = field(default_factory=dict)
    in_collective_s: Mapping[int, float] = field(default_factory=dict)
    on_host_s: Mapping[int, float] = field(default_factory=dict)
    holding_gil_s: Mapping[int, float] = field(default_factory=dict)
    running_s: float = 0.0
    stuck_collective: str | None = None
    overdue_s: float | None = None
    timeout_is_fatal: bool = False

    def all_waits_s(self) -> dict[int, float]:
        """Return the union of the mappings."""
        return {**self.in_kernel_s, **self.in_collective_s, **self.on_host_s, **self.holding_gil_s}


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupTimedOut(Event):
    """Ranks have waited for longer than their process group's timeout. It is repeated while they do.

    Attributes:
        waiting: Their workers.
        waited_s: How long they have waited, at least.
        effect: The worst effect that the timeout would have on one of them.
        absent: The workers that they wait for, and that wait for nobody.
        is_held_by_keepstep: Some rank runs Keepstep's own code, such as a save or a restore.
        is_mismatch: The ranks have made calls that can never match.
        lacks_nobody: All members of a collective have entered it.
        unanswered: The nodes that have not said where their ranks are.
        finding: A sentence about who waits for whom.
        stacks: The stacks of all ranks, and `absent_stacks` those of the absent ones.
    """

    waits: RanksStalled
    waiting: tuple[int, ...]
    timeout_s: float
    waited_s: float
    effect: TimeoutEffect = TimeoutEffect.RAISES
    absent: tuple[int, ...] = ()
    is_held_by_keepstep: bool = False
    is_mismatch: bool = False
    lacks_nobody: bool = False
    unanswered: tuple[str, ...] = ()
    finding: str = ""
    stacks: str = ""
    absent_stacks: str = ""
