"""The recovery protocol of one worker, as a transition table.

The trainer (or a simulated worker) sends events and executes the returned actions in order. The machine has
no tensors, sockets or clock. It only tracks the facts about the worker's state that go into its vote.

Usage
-----
- Calls to `step` must not overlap, so the caller holds a lock. Events come from the user's thread (steps,
  commit barrier, safe points) and from the listener thread (`Interrupted`, `PlanAnnounced`). Blocking actions
  such as `Connect`, `CastVote` and `ReceiveState` must run on the user's thread. `AbortGroups` and `Leave` run
  immediately on the thread that received them.
- A step is `StepStarted`, forward and backward, `GradientsCompleted` -> `EnterBarrier`, `BarrierPassed` -> Publish +
  ApplyUpdate(roll=False), and `BlockEnded` once the scheduler, RNG and data cursor have advanced. The loop
  ends with the commit barrier of an empty step: `GradientsCompleted`, `BarrierPassed`, exit.
- On a failure, `CollectiveFailed` -> `ReportFailure`. The process groups are then aborted and user code continues
  with invalid results until its thread sends `SafePointReached`. While waiting (WAIT, LOAD) the caller
  repeats `CollectiveFailed` every few seconds, because a controller that crashed may have lost the report.
- `Interrupted` aborts the groups immediately. `Connect` is returned once the user's thread is at a safe
  point: by the same call if it already is, otherwise by `SafePointReached` or, in a masked phase,
  `BlockEnded`. After an interrupt, `GradientsCompleted` and `BarrierPassed` only count as safe points, because
  aborted collectives return invalid results.
- A recovery is `Connect` -> `Connected` -> CastVote -> `VotesCounted`, followed by one of: RedoStep;
  ApplyUpdate(roll=True), then `BlockEnded`; ReceiveState or RebuildState, then `CopyStarted` and
  `CopyCompleted`. After a roll or a copy, the worker continues from the start of step `step_count`, with that
  step's state record. ServeState is returned as well if other workers need this one's state. After a roll it is
  returned by `BlockEnded`, when the state has reached the target step.
- A roll may also precede `Connected`: `PeerCommitted` -> ApplyUpdate(roll=True), then `BlockEnded`.
- If the plan is a rollback, `VotesCounted` returns LoadCheckpoint, and the worker waits to be killed.
- A mirrored rank sends `GradientsCompleted` only after its mirror has acknowledged the step, or the wait has
  timed out. Before `Connected`, the owner sets `mirrored`: from a lookup if `needs_mirror`, and otherwise
  to what its own mirror has acknowledged, if it can go back to an earlier step.
- A fresh generation (the first, or a restart) has new workers and needs no vote: `Connect`, `Connected`,
  `StateAdopted` if it names a checkpoint, and the worker runs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from keepstep.core.types import Attempt, Course, Generation, Lineage, RecoveryPlan, Vote
from keepstep.core.worker.events import (
    AbortGroups,
    ApplyUpdate,
    BarrierPassed,
    BlockEnded,
    CastVote,
    CollectiveFailed,
    Connect,
    Connected,
    CopyCompleted,
    CopyStarted,
    EnterBarrier,
    GradientsCompleted,
    Interrupted,
    Leave,
    LoadCheckpoint,
    PeerCommitted,
    PlanAnnounced,
    PlanDue,
    Publish,
    RebuildState,
    ReceiveState,
    RedoStep,
    ReportFailure,
    SafePointReached,
    ServeState,
    StateAdopted,
    StepStarted,
    UpdateTorn,
    VotesCounted,
    WorkerAction,
    WorkerMachineEvent,
)
from keepstep.core.worker.phase import INTERRUPTIBLE, MASKED, WorkerPhase
from keepstep.core.worker.recovery_plan import VoteTally
from keepstep.errors import InvariantError

ANY_STEP = -1


class PlannedSwitch:
    """The transitions of `WorkerMachine` for planned generations (migrations).

    Any rank may know of the plan, but only a source (a donor in the planned generation) signals it in the
    commit barrier, and only in the step whose state its target holds. The reduced value makes all ranks
    switch at the same step boundary, whether or not they have received the plan. A target adopts state before
    it has a generation.
    """

    worker: int
    shard: str
    held_shard: str | None
    generation: Generation | None
    next_generation: Generation | None
    has_state: bool
    step_count: int
    lineage: Lineage
    _awaited_plan: int  # signaled in the commit barrier, but not received yet
    _enter_next: Callable[[], list[WorkerAction]]
    _leave: Callable[[str], list[WorkerAction]]

    def __init__(self) -> None:
        self._plan: Generation | None = None  # announced ahead
        self._due: int | None = None  # step in which a source signals the plan, or ANY_STEP

    @property
    def planned(self) -> Generation | None:
        """The planned generation that was announced ahead and not entered yet."""
        return self._plan

    def _on_plan_announced(self, event: PlanAnnounced) -> list[WorkerAction]:
        plan = event.generation
        if self.generation is None and self.next_generation is None:
            # The target of a planned switch connects ahead and waits for the others.
            if self.worker not in plan.members:
                return []
            self.next_generation = plan
            return self._enter_next()
        if (
            self.generation is not None
            and plan.number == self.generation.number + 1
            and self.next_generation is None
        ):
            if self._awaited_plan == plan.number:
                return self._switch_to(plan)
            self._plan = plan
        return []

    def _on_plan_due(self, event: PlanDue) -> list[WorkerAction]:
        plan = self._plan
        if plan is not None and plan.number == event.number and self.worker in (plan.donors or plan.ranks):
            self._due = ANY_STEP if event.step is None else event.step
        return []

    def _adopt_state(self, event: StateAdopted) -> list[WorkerAction]:
        self.has_state, self.held_shard = True, self.shard
        self.step_count, self.lineage = event.step, event.lineage
        return []

    def _drop_adopted(self, event: object) -> list[WorkerAction]:
        """Invalidate the adopted state, which is about to be overwritten."""
        self.has_state = False
        return []

    def _pending(self) -> int:
        """Return this worker's contribution to the commit barrier."""
        due = self._plan is not None and self._due in (ANY_STEP, self.step_count)
        return self._plan.number if self._plan is not None and due else 0

    def _switch_to(self, plan: Generation) -> list[WorkerAction]:
        if self.worker not in plan.members:
            return self._leave(f"planned generation {plan.number} does not include worker {self.worker}")
        self.next_generation = plan
        return [AbortGroups(), *self._enter_next()]


HISTORY_LENGTH = 32
# Returned in every step, so created once.
_ENTER_BARRIER, _APPLY_UPDATE = EnterBarrier(pending=0), ApplyUpdate(roll=False)
__all__ = ["WorkerMachine", "WorkerPhase"]


class WorkerMachine(PlannedSwitch):
    """One worker's side of the protocol. `step(event)` returns the actions to execute.

    The owner sets `shard`, `held_shard` and `mirrored` no later than `Connected`, and only reads
    the other attributes.

    Attributes:
        shard: The shard that the worker's rank needs.
        held_shard: The shard that it holds.
        mirrored: The lineages that its rank's mirror can reach. It is cleared for each generation.
        step_count: Committed steps, so k while step k is being computed.
        attempt: Complete gradients that have not been applied yet.
    """

    def __init__(self, worker: int) -> None:
        super().__init__()
        self.worker = worker
        self.shard: str = ""
        self.held_shard: str | None = None
        self.mirrored: tuple[Lineage, ...] = ()
        self._current = False  # no other worker can have advanced its rank beyond its state
        self.phase = WorkerPhase.IDLE
        self.generation: Generation | None = None
        self.next_generation: Generation | None = None  # announced, not entered yet
        self._awaited_plan = 0  # signaled in the commit barrier, but not received yet
        self._barrier_value = 0  # planned generation that the last commit barrier signaled
        self._failed_masked = False
        self.has_state = False
        self.step_count = 0
        self.lineage = Lineage()
        self.attempt: Attempt | None = None
        self._ahead: tuple[Generation, Lineage, Attempt, Lineage] | None = None
        self.recovery_plan: RecoveryPlan | None = None
        self._tally: VoteTally | None = None
        self._history: deque[tuple[WorkerPhase, WorkerMachineEvent]] = deque(maxlen=HISTORY_LENGTH)

    @property
    def masked(self) -> bool:
        """Whether interrupts are deferred: the update is being applied."""
        return self.phase in MASKED

    @property
    def needs_mirror(self) -> bool:
        """Whether its vote should list the rank's mirror, because its own state is missing or may be old.

        A migration target's copy is old if the source went on training, and the source's if the target did.
        In a planned switch the source still holds the current state.
        """
        generation = self.generation
        if generation is None or generation.fresh or generation.planned:
            return False
        return not self._current and not self._is_donor()

    @property
    def next_lineage(self) -> Lineage:
        """The lineage once the gradients of the step under way are applied, in this generation."""
        return self._look_ahead()[1]

    @property
    def sources(self) -> tuple[int, ...]:
        """The members that hold this worker's shard at the recovery plan's target step."""
        return () if self._tally is None else self._tally.sources_for(self.worker)

    def _look_ahead(self) -> tuple[Attempt, Lineage]:
        """Return the next attempt and the lineage after it. Cached, because each step needs it several times."""
        generation, lineage, ahead = self.generation, self.lineage, self._ahead
        assert generation is not None
        if ahead is None or ahead[0] is not generation or ahead[1] is not lineage:
            attempt = Attempt(generation.number, self.step_count)
            self._ahead = ahead = (generation, lineage, attempt, lineage.extend(attempt))
        return ahead[2], ahead[3]

    # ---- dispatch --------------------------------------------------------------------------------

    def step(self, event: WorkerMachineEvent) -> list[WorkerAction]:
        """Apply one event. Raises InvariantError if it cannot happen in the current phase."""
        self._history.append((self.phase, event))
        if self.phase is WorkerPhase.LEFT:
            return []
        kind = type(event)
        row = TABLE.get((self.phase, kind)) or TABLE.get((None, kind))
        if row is None:
            raise self._invariant_error(event, "no transition is defined for it")
        return row(self, event)

    def _invariant_error(self, event: object, what: str) -> InvariantError:
        history = "\n  ".join(f"{phase}: {past}" for phase, past in self._history)
        return InvariantError(
            f"worker {self.worker} in phase {self.phase} (generation "
            f"{self.generation.number if self.generation else None}, step {self.step_count}) "
            f"got {event}: {what}. Last events:\n  {history}"
        )

    # ---- transitions: training -------------------------------------------------------------------

    def _complete_gradients(self, event: GradientsCompleted) -> list[WorkerAction]:
        self.attempt = self._look_ahead()[0]
        self.phase = WorkerPhase.IN_BARRIER
        pending = self._pending()
        return [EnterBarrier(pending=pending) if pending else _ENTER_BARRIER]

    def _pass_barrier(self, event: BarrierPassed) -> list[WorkerAction]:
        self.phase = WorkerPhase.UPDATE
        self._barrier_value = event.pending
        # Every rank contributed to this barrier, so every rank has committed the earlier steps.
        return [Publish(step=self.step_count), _APPLY_UPDATE]

    def _end_update(self, event: BlockEnded) -> list[WorkerAction]:
        self._commit()
        pending, self._barrier_value = self._barrier_value, 0
        failed, self._failed_masked = self._failed_masked, False
        if self.next_generation is not None:
            return self._enter_next()
        if pending and self.generation is not None and pending > self.generation.number:
            if self._plan is not None and self._plan.number == pending:
                return self._switch_to(self._plan)
            self._awaited_plan = pending
            self.phase = WorkerPhase.WAIT
            return []
        self.phase = WorkerPhase.WAIT if failed else WorkerPhase.RUN
        return []

    def _roll_before_vote(self, event: PeerCommitted) -> list[WorkerAction]:
        assert self.generation is not None
        if event.generation != self.generation.number:
            return []
        self.phase = WorkerPhase.ROLLING_FORWARD
        return [ApplyUpdate(roll=True)]

    def _end_roll(self, event: BlockEnded) -> list[WorkerAction]:
        self._commit()
        failed, self._failed_masked = self._failed_masked, False
        if self.next_generation is not None:
            return self._enter_next()
        if self.recovery_plan is None:  # it has yet to vote
            self.phase = WorkerPhase.WAIT if failed else WorkerPhase.CONNECT
            return []
        self.phase = WorkerPhase.WAIT if failed else self._training_phase()
        return [] if failed else self._serve()

    def _commit(self) -> None:
        """Record that the gradients were applied. `step_count` is written last."""
        if not self.has_state:
            return  # the update was torn
        if self.attempt is None:
            raise self._invariant_error("a commit", "there are no complete gradients to apply")
        attempt, self.attempt = self.attempt, None
        newest, after = self._look_ahead()  # in a roll, the attempt is from an older generation
        self.lineage = after if newest is attempt else self.lineage.extend(attempt)
        self.step_count += 1

    # ---- transitions: failures and interrupts ----------------------------------------------------

    def _fail_in_flight(self, event: CollectiveFailed) -> list[WorkerAction]:
        """Keep state and gradients, because no other worker may hold this shard's gradients."""
        self.phase = WorkerPhase.ABORTING
        return [self._failure_report(event)]

    def _fail_at_safe_point(self, event: CollectiveFailed) -> list[WorkerAction]:
        self.phase = WorkerPhase.WAIT
        return [self._failure_report(event)]

    def _fail_masked(self, event: CollectiveFailed) -> list[WorkerAction]:
        """Report the failure immediately. The update is local, so it continues."""
        first, self._failed_masked = not self._failed_masked, True
        return [self._failure_report(event)] if first else []

    def _tear_update(self, event: UpdateTorn) -> list[WorkerAction]:
        self.has_state, self.attempt, self._current = False, None, False
        return self._fail_masked(CollectiveFailed(reason=event.reason))

    def _ignore(self, event: WorkerMachineEvent) -> list[WorkerAction]:
        return []

    def _interrupt(self, event: Interrupted) -> list[WorkerAction]:
        new = event.generation
        known = self.next_generation or self.generation
        if known is not None and new.number <= known.number:
            return []
        if known is None and self.worker not in new.members:
            return []  # a spare that this generation does not need
        if self.worker not in new.members:
            return self._leave(f"worker {self.worker} is fenced: generation {new.number} does not include it")
        if known is not None and new.fresh:
            return self._leave(
                f"generation {new.number} restarts the script, which worker {self.worker} has already begun"
            )
        if known is None:
            self.next_generation = new
            return self._enter_next()
        self.next_generation = new
        if self.phase in INTERRUPTIBLE:
            return [AbortGroups(), *self._enter_next()]
        if self.phase not in MASKED:
            self.phase = WorkerPhase.ABORTING
        return [AbortGroups()]

    def _reach_safe_point(self, event: WorkerMachineEvent) -> list[WorkerAction]:
        """Enter the next generation, or wait for one, now that the user's thread is at a safe point."""
        if self.next_generation is not None:
            return self._enter_next()
        self.phase = WorkerPhase.WAIT
        return []

    def _enter_next(self) -> list[WorkerAction]:
        new, self.next_generation = self.next_generation, None
        assert new is not None
        self.generation, self._plan, self._due, self._awaited_plan = new, None, None, 0
        self.recovery_plan = None
        self._tally = None
        self._barrier_value = 0
        self._failed_masked = False
        self.mirrored, self._current = (), self._current and not self._is_donor()
        self.phase = WorkerPhase.CONNECT
        return [Connect(generation=new)]

    def _failure_report(self, event: CollectiveFailed) -> ReportFailure:
        assert self.generation is not None
        return ReportFailure(generation=self.generation.number, reason=event.reason)

    def _leave(self, reason: str) -> list[WorkerAction]:
        self.phase = WorkerPhase.LEFT
        return [Leave(reason=reason)]

    # ---- transitions: vote and recovery plan -----------------------------------------------------

    def _connect(self, event: Connected) -> list[WorkerAction]:
        generation = self.generation
        if generation is None or event.generation != generation.number:
            return []
        if generation.fresh:
            self.has_state, self.step_count, self.lineage, self.attempt = True, 0, Lineage(), None
            self.held_shard, self._current = self.shard, True
            self.phase = WorkerPhase.RUN
            return []
        self.phase = WorkerPhase.VOTE
        return [CastVote(vote=self._vote(generation))]

    def _vote(self, generation: Generation) -> Vote:
        rank = generation.rank_of(self.worker)
        assert rank is not None
        return Vote(
            worker=self.worker,
            rank=rank,
            shard=self.shard,
            held_shard=self.held_shard if self.has_state else None,
            step=self.step_count if self.has_state else None,
            lineage=self.lineage if self.has_state else None,
            attempt=self.attempt if self.has_state else None,
            mirrored=() if self._is_donor() else self.mirrored,
            stale=self.has_state and not self._current,
        )

    def _count_votes(self, event: VotesCounted) -> list[WorkerAction]:
        assert self.generation is not None
        if event.generation != self.generation.number:
            return []
        if event.tally.plan.courses.keys() != set(self.generation.members):
            raise self._invariant_error(event, "the votes are not exactly those of the generation's members")
        self._tally = event.tally
        self.recovery_plan = event.tally.plan
        course = self.recovery_plan.courses[self.worker]
        self._current = course in (Course.KEEP, Course.ROLL) and not self._is_donor()
        match course:
            case Course.KEEP:
                self.attempt = None
                self.phase = self._training_phase()
                return [*self._serve(), *([RedoStep()] if self.phase is WorkerPhase.RUN else [])]
            case Course.ROLL:
                self.phase = WorkerPhase.ROLLING_FORWARD
                return [ApplyUpdate(roll=True)]
            case Course.RECEIVE if self._is_donor():
                # Its state is out of date and not needed. A donor does not train, so it needs no copy.
                self.has_state, self.attempt, self.phase = False, None, WorkerPhase.DONOR
                return []
            case Course.RECEIVE:
                self.phase = WorkerPhase.RECEIVE
                return [ReceiveState(sources=self.sources, recovery_plan=self.recovery_plan)]
            case Course.REBUILD:
                self.phase = WorkerPhase.RECEIVE
                return [RebuildState(recovery_plan=self.recovery_plan)]
            case Course.ROLLBACK:
                self.phase = WorkerPhase.LOAD
                return [LoadCheckpoint(recovery_plan=self.recovery_plan)]

    def _start_copy(self, event: CopyStarted) -> list[WorkerAction]:
        self.has_state, self.attempt = False, None
        return []

    def _complete_copy(self, event: CopyCompleted) -> list[WorkerAction]:
        assert self.recovery_plan is not None
        if self.has_state or self.recovery_plan.target is None or self.recovery_plan.lineage is None:
            raise self._invariant_error(event, "the copy was never started")
        self.step_count, self.lineage = self.recovery_plan.target, self.recovery_plan.lineage
        self.has_state, self.held_shard, self.attempt = True, self.shard, None
        self._current = not self._is_donor()
        self.phase = self._training_phase()
        return []

    def _serve(self) -> list[WorkerAction]:
        assert self.recovery_plan is not None
        assert self.generation is not None
        assert self._tally is not None
        targets = self._tally.targets_for(self.worker)
        running = tuple(target for target in targets if target in self.generation.ranks)
        return [ServeState(targets=running, recovery_plan=self.recovery_plan)] if running else []

    def _is_donor(self) -> bool:
        return self.generation is not None and self.worker in self.generation.donors

    def _training_phase(self) -> WorkerPhase:
        return WorkerPhase.DONOR if self._is_donor() else WorkerPhase.RUN


_P = WorkerPhase
_M = WorkerMachine
Transition = Callable[[WorkerMachine, Any], list[WorkerAction]]

# (phase, event) -> transition. A phase of None is the default for phases without their own entry. Any other
# combination is an invariant violation.
TABLE: dict[tuple[WorkerPhase | None, type], Transition] = {
    (_P.RUN, StepStarted): _M._ignore,
    (_P.RUN, BlockEnded): _M._ignore,  # a block without an update: a micro-batch
    (_P.RUN, GradientsCompleted): _M._complete_gradients,
    (_P.IN_BARRIER, BarrierPassed): _M._pass_barrier,
    (_P.UPDATE, BlockEnded): _M._end_update,
    (_P.ROLLING_FORWARD, BlockEnded): _M._end_roll,
    # failures
    (_P.RUN, CollectiveFailed): _M._fail_in_flight,
    (_P.IN_BARRIER, CollectiveFailed): _M._fail_in_flight,
    (_P.UPDATE, CollectiveFailed): _M._fail_masked,
    (_P.ROLLING_FORWARD, CollectiveFailed): _M._fail_masked,
    (_P.UPDATE, UpdateTorn): _M._tear_update,
    (_P.ROLLING_FORWARD, UpdateTorn): _M._tear_update,
    (_P.CONNECT, CollectiveFailed): _M._fail_at_safe_point,
    (_P.VOTE, CollectiveFailed): _M._fail_at_safe_point,
    (_P.RECEIVE, CollectiveFailed): _M._fail_at_safe_point,
    (_P.LOAD, CollectiveFailed): _M._fail_at_safe_point,
    (_P.DONOR, CollectiveFailed): _M._fail_at_safe_point,
    (_P.WAIT, CollectiveFailed): _M._fail_at_safe_point,  # no response in time: report again
    (None, CollectiveFailed): _M._ignore,  # already reported, or it has no rank
    # interrupts
    (None, Interrupted): _M._interrupt,
    (None, PlanAnnounced): _M._on_plan_announced,
    (None, PlanDue): _M._on_plan_due,
    (_P.IDLE, StateAdopted): _M._adopt_state,
    (_P.RUN, StateAdopted): _M._adopt_state,  # a member of a fresh generation has loaded the checkpoint
    (_P.IDLE, CopyStarted): _M._drop_adopted,
    (None, StateAdopted): _M._ignore,  # superseded by a generation announced meanwhile
    # in an aborted step, any event only means that the thread has reached a safe point
    (_P.ABORTING, SafePointReached): _M._reach_safe_point,
    (_P.ABORTING, StepStarted): _M._reach_safe_point,
    (_P.ABORTING, GradientsCompleted): _M._reach_safe_point,
    (_P.ABORTING, BarrierPassed): _M._reach_safe_point,
    (_P.ABORTING, BlockEnded): _M._reach_safe_point,
    (None, SafePointReached): _M._ignore,
    # vote and recovery plan; results for a superseded generation are ignored
    (_P.CONNECT, PeerCommitted): _M._roll_before_vote,
    (_P.CONNECT, Connected): _M._connect,
    (_P.VOTE, VotesCounted): _M._count_votes,
    (_P.RECEIVE, CopyStarted): _M._start_copy,
    (_P.RECEIVE, CopyCompleted): _M._complete_copy,
    **{
        (None, late): _M._ignore
        for late in (PeerCommitted, Connected, VotesCounted, CopyStarted, CopyCompleted)
    },
}
