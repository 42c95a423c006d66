"""`TransparentBarrier`: takes a rank through the commit barrier, across any number of recoveries."""

from __future__ import annotations

import enum

from keepstep.core.checkpoints.barrier import end_of_protection, nan_found, rehearsal_due
from keepstep.core.types import Generation
from keepstep.core.worker.commit import RankCondition
from keepstep.core.worker.events import BarrierPassed, EnterBarrier, GradientsCompleted
from keepstep.core.worker.phase import WorkerPhase
from keepstep.transparent.capture import CommitPoint
from keepstep.transparent.collectives import Collectives
from keepstep.transparent.commit.self_checks import FIRST_COMMUNICATION, CommitChecks
from keepstep.transparent.commit.snapshots import RankSnapshots
from keepstep.transparent.commit.verification import RecoveryVerifier
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.records import CommitRecord
from keepstep.transparent.step_retry import StepRetry
from keepstep.transparent.takeover.recovery import RecoveryThread
from keepstep.transparent.unprotected import ProtectionEnd
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.process import overhead
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.recovery.recovery_steps import report_reasons
from keepstep.worker.session.session import Session


class BarrierOutcome(enum.Enum):
    """The ways in which the wait at a commit barrier ends."""

    PASSED = enum.auto()  # by this rank, or by another, as a recovery has shown
    ENDS_PROTECTION = enum.auto()  # passed, and no rank will enter the barrier of a later step
    IMPASSABLE = enum.auto()  # the ranks are misaligned, or the job has finished


class TransparentBarrier:
    """Runs on the training thread. A whole recovery may happen whenever it does not hold the session's lock."""

    def __init__(
        self,
        session: Session,
        collectives: Collectives,
        recovery: RecoveryThread,
        *,
        snapshots: RankSnapshots,
        mirror: TransparentMirror,
        checks: CommitChecks,
        verifier: RecoveryVerifier,
        retry: StepRetry,
        end: ProtectionEnd,
        faults: Faults,
    ) -> None:
        self._session = session
        self._collectives = collectives
        self._recovery = recovery
        self._snapshots = snapshots
        self._mirror = mirror
        self._checks = checks
        self._verifier = verifier
        self._retry = retry
        self._end = end
        self._faults = faults

    def store_and_pass(
        self, point: CommitPoint | None, record: CommitRecord | None, condition: RankCondition
    ) -> BarrierOutcome:
        """Store the record, feed the mirror and enter the barrier. The final barrier has no `point`.

        A lineage depends on its generation. So if a recovery keeps this rank at its step, all three are repeated.
        """
        session = self._session
        while True:
            with session.lock:
                session.lock.wait_for(self._is_recovery_over)
                if session.machine.phase is WorkerPhase.ROLLING_FORWARD:
                    return BarrierOutcome.PASSED
                if session.released:
                    return BarrierOutcome.IMPASSABLE
                generation = session.machine.generation
                lineage = session.next_lineage
            assert generation is not None
            if not session.groups.observing:
                self._verifier.verify_if_due()
                if self._verifier.hold_back_step():
                    continue
                if point is None:
                    report_reasons(self._session)
            veto = None if point is None else self._retry.barrier_signal(generation.number)
            # A vetoed update gets no snapshot and no mirror's entry, so that no recovery can reach it.
            is_stored = veto is None and record is not None and self._snapshots.store(record, lineage)
            if point is not None:
                self._mirror.before_barrier(point, lineage, stored=is_stored)
            # A migration's source and its target must not write the same files.
            self._recovery.migration.before_barrier(
                restorable=is_stored
                and not self._collectives.saves.any_running
                and self._verifier.may_migrate()
            )
            self._faults.at("gate")
            if (outcome := self._attempt(generation, point, veto, condition)) is not None:
                return outcome
            if self._collectives.watcher.misaligned:
                return BarrierOutcome.IMPASSABLE

    def _is_recovery_over(self) -> bool:
        """A recovery that rolls this rank forward counts too, because it waits for this thread's update."""
        session = self._session
        return (
            self._recovery.settled or session.machine.phase is WorkerPhase.ROLLING_FORWARD or session.released
        )

    @overhead.UNCOUNTED
    def _attempt(
        self, generation: Generation, point: CommitPoint | None, veto: int | None, condition: RankCondition
    ) -> BarrierOutcome | None:
        """Run the barrier once, and return None if the step is not committed.

        A `veto` is this rank's contribution if the step must not be committed.
        """
        contribution = self._enter(generation, veto, condition, is_final=point is None)
        if contribution is None:
            return None
        result = self._collectives.barrier(contribution, final=point is None)
        self._faults.miss_barrier()
        if point is not None and result == rehearsal_due(generation.number):
            is_canceled = self._retry.rehearse(generation, point.optimizer, self._why_no_rehearsal(condition))
            # The rank that has signaled the rehearsal must store its snapshot before it enters again.
            if not is_canceled or veto is not None:
                return None
            result = self._collectives.barrier(contribution, final=False)
        if result == nan_found(generation.number):
            self._retry.reject_step(generation)
            return None
        return None if result is None else self._leave(generation, result)

    def _enter(
        self, generation: Generation, veto: int | None, condition: RankCondition, *, is_final: bool
    ) -> int | None:
        """Return this rank's contribution to the barrier, or None if a recovery has begun since `generation`."""
        session = self._session
        proposes_end = not is_final and self._end.propose()
        with session.lock:
            if session.machine.generation is not generation or not self._recovery.settled:
                return None
            if veto is not None:  # the state machine must not offer these gradients in a vote
                contribution = veto
            else:
                (entry,) = session.dispatch(GradientsCompleted())
                assert isinstance(entry, EnterBarrier)
                request = session.checkpoints.encode(entry.pending, final=is_final)
                contribution = end_of_protection(generation.number) if proposes_end else request
            # Without barriers the ranks may end at different steps, and the one with the fewest would look hung.
            session.segment.enter(Phase.GATE if condition.commits_steps else Phase.WAITING)
        return contribution

    def _leave(self, generation: Generation, result: int) -> BarrierOutcome | None:
        """Count the barrier, unless a recovery has begun: this rank may have voted that it has not passed."""
        session = self._session
        machine = session.machine
        ends_protection = result == end_of_protection(generation.number)
        with session.lock:
            if machine.generation is not generation or machine.phase is not WorkerPhase.IN_BARRIER:
                return None
            pending = session.checkpoints.decode(0 if ends_protection else result)
            session.dispatch(BarrierPassed(pending=pending))
        return BarrierOutcome.ENDS_PROTECTION if ends_protection else BarrierOutcome.PASSED

    def _why_no_rehearsal(self, condition: RankCondition) -> str | None:
        """Return why this rank should not restart at this commit point, or None."""
        if self._session.checks.failing or condition is RankCondition.PAUSED:
            return "it is not protected at this step"
        if self._checks.is_update_unrepeatable:
            return FIRST_COMMUNICATION
        return "the script is saving a checkpoint of its own" if self._collectives.saves.any_running else None
