"""The workers and nodes that the controller waits for, and the recovery that it is about to start for them."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field
from typing import NamedTuple

from keepstep.core.detection.rule import Observation
from keepstep.core.events import WorkerSuspected

SuspectKey = int | str  # a worker's number or a node's name


@dataclass(frozen=True, slots=True, kw_only=True)
class Suspect:
    """A worker or a node that has fallen silent. `reason` is the detector's sentence about it."""

    key: SuspectKey
    observation: Observation
    reason: str


class Awaited(NamedTuple):
    """A wait, for the status. `until_s` is infinite if no limit is known."""

    text: str
    since_s: float
    until_s: float


class Confirmation(enum.Enum):
    """The stages before a suspect is replaced. Each waits for what its name says."""

    COMMIT = enum.auto()
    EVIDENCE_AFTER_COMMIT = enum.auto()
    INTERRUPTS = enum.auto()
    EVIDENCE_AFTER_INTERRUPTS = enum.auto()


@dataclass(slots=True, kw_only=True)
class PendingReplacement:
    """A decision to replace suspects, which can still be withdrawn.

    Attributes:
        published: The published steps when it was taken.
        follows_failure: Whether a failure with proof was already being handled.
        stage_since_s: When the current stage began.
        unanswered: The nodes that have yet to report that their ranks were interrupted.
    """

    suspects: list[Suspect]
    published: int
    follows_failure: bool
    stage_since_s: float
    stage: Confirmation = Confirmation.COMMIT
    unanswered: set[str] = field(default_factory=set)

    @property
    def has_interrupted(self) -> bool:
        return self.stage in (Confirmation.INTERRUPTS, Confirmation.EVIDENCE_AFTER_INTERRUPTS)


class GivenUpNode(NamedTuple):
    """The incident that a node's silence has caused, and when torchrun would have stopped waiting for it."""

    incident: int
    timeout_at_s: float


@dataclass(slots=True, kw_only=True)
class Suspicions:
    """The state of `keepstep.core.job.suspicions`.

    Attributes:
        stopped: By worker, the first report of its current stop.
        script_timeouts_s: By rank, the longest timeout of its process groups.
        nccl_retries_s: See `WaitCosts`, as for `lossless_since_s`.
        awaited_since_s: Since when some rank is no suspect, or None if all are.
        group_timed_out_s: When a rank was last seen waiting for longer than its group's timeout.
        silent: The wait for stopped or unreachable ranks.
        silent_workers: Since when each worker in that wait has been silent.
        stalled_workers: The same for workers whose GPUs stand still. It holds at `stalled_at_step` published steps.
        silence_ended_s: When the last such wait ended.
        running: The wait for running ranks or GPUs. It holds while `running_at_step` steps are published.
        logged: The suspects whose wait has been logged.
        checked_s: When the suspects were last judged.
        due_s: When to judge them again if no event arrives.
    """

    stopped: dict[int, WorkerSuspected] = field(default_factory=dict)
    script_timeouts_s: dict[int, float] = field(default_factory=dict)
    nccl_retries_s: float = 0.0
    lossless_since_s: float | None = -math.inf
    awaited_since_s: float | None = -math.inf
    group_timed_out_s: float = -math.inf
    pending: PendingReplacement | None = None
    given_up: dict[str, GivenUpNode] = field(default_factory=dict)
    silent: Awaited | None = None
    silent_workers: dict[int, float] = field(default_factory=dict)
    stalled_workers: dict[int, float] = field(default_factory=dict)
    stalled_at_step: int = 0
    silence_ended_s: float = -math.inf
    running: Awaited | None = None
    running_at_step: int = 0
    logged: set[SuspectKey] = field(default_factory=set)
    checked_s: float = -math.inf
    due_s: float | None = None

    @property
    def has_interrupted(self) -> bool:
        """Whether the ranks' failure reports and exits are the controller's own doing, and must wait."""
        return self.pending is not None and self.pending.has_interrupted

    def silent_since_s(self, published: int) -> dict[int, float]:
        """Return the workers that the job waits for and may replace, with the start of each one's silence."""
        return self.silent_workers or (self.stalled_workers if self.stalled_at_step == published else {})

    def judge_by(self, at_s: float) -> None:
        self.due_s = at_s if self.due_s is None else min(self.due_s, at_s)

    def interrupt_answered(self, node: str) -> None:
        if self.pending is not None:
            self.pending.unanswered.discard(node)

    def group_timed_out(self, now_s: float) -> None:
        self.group_timed_out_s = now_s
