"""`CommitCoordinator`: the sequence that a live rank runs at each commit point.

    Phase                  Task                                          If it fails
    1. End the segment     Wait for the script's tasks                   The script sees the error
    2. Capture             Wait for collectives, and take a snapshot     The step is committed, but unprotected
    3. Pass the barrier    Store the snapshot, and meet all ranks        A recovery repeats or completes this phase
    4. Commit              Drop the collective log                       The script sees the error
    5. Update              The script's own `optimizer.step()`           The step counts, and is not retried
    6. Count the step      Report it, and switch if a migration is due   The script sees the error
    7. Begin a segment     Record the effects of the next step           The script sees the error

`before_update` runs phases 1 to 4 and begins the update, and `after_update` runs the rest. A rank whose protection
has ended permanently skips phases 2 to 4. `RankCondition` in `core/worker/commit.py` says how it gets there.

Threads: each phase runs on the training thread, inside `optimizer.step()`. The recovery thread may run a whole
recovery during phases 1 to 3, and the training thread then waits for it. From the barrier until the step is
counted, the state machine defers recoveries, so that none sees half an update.
"""

from __future__ import annotations

import contextlib
import sys
import time

from torch.optim import Optimizer

from keepstep import gpu_waits
from keepstep.core.failure_reports import RECORD_CHECK
from keepstep.core.types import Generation, Lineage
from keepstep.core.worker.commit import CommitEvent, RankCondition, next_condition
from keepstep.core.worker.events import BlockEnded, StateAdopted
from keepstep.transparent import backward_loss, step_values, unprotected
from keepstep.transparent.capture import CommitPoint, ScriptState
from keepstep.transparent.census.service import Census
from keepstep.transparent.changes.report import RateReport
from keepstep.transparent.checkpointing.saving import SnapshotCheckpointer
from keepstep.transparent.commit.barrier import BarrierOutcome, TransparentBarrier
from keepstep.transparent.commit.reporting import StepReporter
from keepstep.transparent.commit.self_checks import CommitChecks
from keepstep.transparent.commit.snapshots import RankSnapshots
from keepstep.transparent.commit.verification import RecoveryVerifier
from keepstep.transparent.deferred import until_backward
from keepstep.transparent.device_wait import CaptureAbandoned, DeviceWait
from keepstep.transparent.drill.source import DrillSource
from keepstep.transparent.external import takeovers
from keepstep.transparent.journal.service import FileJournal
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.process.executor_tasks import tasks
from keepstep.transparent.records import CommitRecord, RecordStore
from keepstep.transparent.sandbox.inputs.watch import RankInputs
from keepstep.transparent.step_retry import StepRetry
from keepstep.transparent.takeover.recovery import RecoveryThread
from keepstep.transparent.undo.service import ScriptFiles
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process import overhead
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.session import Session
from keepstep.worker.tensors import rnn_dropout
from keepstep.worker.transfer import pinned

MISALIGNED = (
    "the ranks call optimizer.step() different numbers of times, so they have no common step to recover to. "
    "Give every rank the same number of batches."
)
ENDED_EARLY = (
    "the script has ended on this rank while other ranks still train. If it caught an exception, let that end "
    "the job. Otherwise give every rank the same number of batches."
)


class CommitCoordinator:
    """The commit points of this rank. Call `before_update` and `after_update` around each update."""

    def __init__(
        self,
        session: Session,
        script: ScriptState,
        recovery: RecoveryThread,
        *,
        store: RecordStore,
        script_files: ScriptFiles,
        mirror: TransparentMirror,
        census: Census,
        inputs: RankInputs,
        drills: DrillSource,
        saver: SnapshotCheckpointer,
        faults: Faults,
        progress: LoopProgress,
    ) -> None:
        self.condition = RankCondition.COMMITTING
        self._is_released = False
        self._rate_report: RateReport | None = None  # after a resume with changes

        self._session = session
        self._tensors = script.tensors
        self._collectives = script.collectives
        self._recovery = recovery
        self._mirror = mirror
        self._inputs = inputs
        self._drills = drills
        self._saver = saver
        self._faults = faults
        self._progress = progress

        def note_write(path: str) -> None:
            inputs.note_write(path)
            census.note_write(path)

        self._files = FileJournal(
            session, store, script_files, RECORD_CHECK, on_full=census.withhold, on_write=note_write
        )
        self._collectives.issuer.on_meeting = self._files.count_meeting
        recovery.journal_of = self._files.pages_of
        recovery.on_voted = script_files.note_recovery
        self._reporter = StepReporter(session, script.tensors)
        self._retry = StepRetry(session, mirror, lambda: recovery.settled)
        self._end = unprotected.ProtectionEnd(session)
        self._checks = CommitChecks(session, script.tensors, mirror)
        verifier = RecoveryVerifier(session, script, recovery, census, self._checks)
        self._snapshots = RankSnapshots(
            session,
            script,
            store=store,
            files=self._files,
            mirror=mirror,
            census=census,
            inputs=inputs,
            drills=drills,
            saver=saver,
            checks=self._checks,
            verifier=verifier,
        )
        self._barrier = TransparentBarrier(
            session,
            script.collectives,
            recovery,
            snapshots=self._snapshots,
            mirror=mirror,
            checks=self._checks,
            verifier=verifier,
            retry=self._retry,
            end=self._end,
            faults=faults,
        )

        backward_loss.recorder.is_recording = True
        # A loss leaves the GPU while the training thread is in `backward()`, where the rank may die.
        self._collectives.watcher.on_poll = step_values.recorder.publish
        drills.begin_segment()
        faults.at("setup")
        faults.begin_block()

    # ---- a commit point -------------------------------------------------------------------------

    def before_update(self, point: CommitPoint) -> None:
        """Return when the step is committed. After a failure, that is once the replacement has caught up."""
        self._end_segment()
        if not self.condition.commits_steps:
            self._retry.check_unprotected(point.optimizer)
            return
        began_ns = time.monotonic_ns()
        generation = self._session.machine.generation
        self._recovery.start()

        device_wait = DeviceWait(self._collectives.wait_idle, is_deferred=self._may_capture_early())
        record = self._capture(point, device_wait)
        if device_wait.finish() and self._pass_barrier(point, record):
            self._commit(record)
        else:
            self._detach(if_misaligned=MISALIGNED)
            self._retry.check_unprotected(point.optimizer)

        self._count_wait(began_ns, generation)
        self._begin_update(point.optimizer)

    def after_update(self, optimizer: Optimizer) -> None:
        """Count the step, also if the update raised an exception that the script may handle."""
        if self.condition.commits_steps:
            with overhead.SNAPSHOT:
                self._end_update(optimizer)
                self._count_committed_step(optimizer)
                self._begin_segment()
        else:
            self._count_unprotected_step(optimizer)
            self._begin_segment()
        self._advance(CommitEvent.STEP_COUNTED)
        if not self.condition.commits_steps:
            self.release()

    # ---- the phases, in order -------------------------------------------------------------------

    def _end_segment(self) -> None:
        session = self._session
        until_backward.run()
        self._faults.check_device()
        self._faults.end_block()
        backward_loss.recorder.end_step(waits_for_gpu=self._takes_snapshots)
        if not self.condition.commits_steps:
            if self._files.has_postponed_files:
                self._files.move_postponed_files()
            return
        if reason := self._collectives.why_job_cannot_recover():
            session.checks.disable(reason, session.machine.step_count)
        elif reason := self._collectives.why_rank_cannot_recover():
            self._end.count_rank(reason)
        self._collectives.await_tasks()
        self._drills.end_segment()
        self._files.end_segment()

    def _may_capture_early(self) -> bool:
        """Return whether the capture may start while the GPU works. Verifying a recovery or skipping it reads tensors."""
        return (
            self._tracks_state
            and self._recovery.settled
            and not self._recovery.verification_due
            and not self._session.checks.failed_last
            and not rnn_dropout.is_used()  # the capture reads its state before the walk
            and self._collectives.only_device_is_busy()
        )

    def _capture(self, point: CommitPoint, device_wait: DeviceWait) -> CommitRecord | None:
        """Return this commit point's record, if it has one that can be restored. This ends `device_wait`."""
        record = None
        if device_wait.is_deferred or device_wait.finish():
            self._retry.start(point.optimizer)
            with contextlib.suppress(CaptureAbandoned):
                record = self._take_snapshot(point, device_wait)
        if device_wait.finish():
            has_samples = self._collectives.issuer.log.follows_samples or takeovers.is_unrepeatable()
            step_values.recorder.end_segment(point.optimizer, has_samples=has_samples)
        self._faults.at("before_commit")
        return record

    @overhead.SNAPSHOT
    def _take_snapshot(self, point: CommitPoint, device_wait: DeviceWait) -> CommitRecord | None:
        began_ns = time.monotonic_ns()
        record = None
        if self._tracks_state:
            if self._snapshots.skip_if_backing_off():
                self._advance(CommitEvent.CAPTURE_SKIPPED)
            else:
                self._advance(CommitEvent.CAPTURE_ATTEMPTED)
                record = self._snapshots.capture(point, device_wait)
        # A rank with more objects is no straggler, and a migration would not help it. So this time counts as a wait.
        waits = self._session.groups.waits
        if not waits.handed_ns:  # or else it is part of the wait that is still open
            waits.end(began_ns + device_wait.within_capture_ns)  # a slow GPU does make a straggler
        return record

    @overhead.SNAPSHOT
    def _pass_barrier(self, point: CommitPoint | None, record: CommitRecord | None) -> bool:
        """Return False if there can be no more barriers. The final barrier has no `point`."""
        outcome = self._barrier.store_and_pass(point, record, self.condition)
        if outcome is BarrierOutcome.ENDS_PROTECTION:
            self._advance(CommitEvent.END_AGREED)
            self._end.accept()
        return outcome is not BarrierOutcome.IMPASSABLE

    def _commit(self, record: CommitRecord | None) -> None:
        with overhead.SNAPSHOT:
            self._snapshots.committed(record, was_captured=self._takes_snapshots)
            self._retry.committed(record)
            # The update is checksummed if an early abort could damage its result.
            is_at_risk = self._collectives.reconnector.has_bypassed_log or gpu_waits.has_one_queue()
            self._tensors.serving.plan_checksums(is_at_risk=is_at_risk, is_mirrored=self._mirror.covered)
            self._collectives.commit()
        self._session.groups.set_state(place=ScriptPlace.STEP)

    def _count_wait(self, began_ns: int, began_in: Generation | None) -> None:
        session = self._session
        if session.machine.generation is began_in:  # do not count time spent in a recovery
            session.segment.count_barrier(time.monotonic_ns() - began_ns)
        session.groups.waits.end(session.segment.phase_since_ns)

    def _begin_update(self, optimizer: Optimizer) -> None:
        if self._rate_report is not None:
            self._rate_report.before_update(optimizer)
        self._session.segment.enter(Phase.UPDATE)
        self._faults.at("after_gate")
        if self._tracks_state:
            with overhead.SNAPSHOT:
                self._tensors.before_update(optimizer)
        else:
            self._tensors.stop()
        self._faults.begin_update()
        self._checks.before_update()

    def _end_update(self, optimizer: Optimizer) -> None:
        # An update that has raised is incomplete, and the mirror is about to take it for the committed one.
        self._session.retries_exceptions = sys.exception() is None
        self._faults.end_block()
        if self._tracks_state:
            self._tensors.after_update(optimizer)
        self._checks.check_update(optimizer)
        self._faults.at("block_end")

    def _count_committed_step(self, optimizer: Optimizer) -> None:
        session = self._session
        reporter = self._reporter
        reporter.state.count_prior_updates(optimizer)
        with session.lock:
            session.segment.enter(Phase.STEP)
            session.dispatch(BlockEnded())
            session.segment.step = session.machine.step_count
            if self._progress.resumption_due and self._recovery.settled:
                self._progress.resumption_due = False
                reporter.report_resumed()
            self._recovery.migration.after_update(lambda: self._recovery.settled)
        reporter.report_step()
        reporter.state.after_update(optimizer, recovering=self._progress.resumption_due)
        self._saver.updated()
        self._drills.updated(covered=self._mirror.covered)
        self._mirror.after_update(described=reporter.state.described)

    def _count_unprotected_step(self, optimizer: Optimizer) -> None:
        """Count a step that has had no barrier, for the status and for the detection of failures."""
        session = self._session
        segment = session.segment
        self._faults.end_block()
        self._faults.at("block_end")
        self._reporter.state.count_prior_updates(optimizer)
        segment.step += 1
        segment.enter(Phase.STEP)
        if self.condition is RankCondition.COUNTING:
            # The controller tells a busy node from a lost one by published steps. No recovery relies on them now.
            segment.published = segment.step - 1
            lineage = Lineage(session.machine.lineage.digest, segment.step)
            session.dispatch(StateAdopted(step=segment.step, lineage=lineage))
            self._collectives.drop_destroyed_groups()
        self._reporter.report_step()
        self._reporter.state.after_update(optimizer, recovering=False)

    def _begin_segment(self, *, is_repeated: bool = False) -> None:
        self._reporter.restart_timer()
        if self._tracks_state:
            self._files.begin_segment()
            tasks.begin_segment()
            self._drills.begin_segment()
        if self._takes_snapshots:
            step_values.recorder.begin_segment(self._session, is_repeated=is_repeated)
        else:
            step_values.recorder.discard()
        if self._faults.ordered:
            self._faults.note_block_time()
            self._faults.at("between")
            self._faults.begin_block()

    # ---- before the first commit point, and after the last --------------------------------------

    def resume(
        self, record: CommitRecord, optimizer: Optimizer, rate_report: RateReport | None = None
    ) -> None:
        """Continue after the commit point of `record`, which a takeover has restored."""
        self._rate_report = rate_report
        backward_loss.recorder.end_step(waits_for_gpu=False)  # that of the warm-up, which is not reported
        record = self._snapshots.resume(record)
        self._retry.committed(record)
        self._reporter.state.after_update(optimizer, recovering=True)
        self._mirror.after_update(described=self._reporter.state.described)
        self._files.resume(record, self._collectives.reconnector.peer_journals)
        generation = self._session.machine.generation
        follows_failure = generation is not None and not (generation.fresh or generation.planned)
        self._begin_segment(is_repeated=follows_failure)

    def finish(self) -> None:
        """Wait until every rank's script has ended, so that the code after the last step is protected too."""
        session = self._session
        steps = session.segment.step
        self._faults.check_device()
        self._collectives.await_tasks()
        self._files.end_script()
        self._reporter.state.at_end()
        self._saver.finish()
        self._collectives.saves.wait()
        if self.condition is RankCondition.DETACHED or not steps:
            self._collectives.reconnector.wait_for_direct()
            self._reporter.check_final_weights(steps)
            return
        self._faults.end_block()
        # The worker stays masked after this barrier: it must not vote for a step that has no snapshot.
        if (self._collectives.wait_idle() and self._pass_barrier(None, None)) or session.released:
            self._progress.final_step = steps
            self._progress.final_barriers = 1
            session.groups.set_state(place=ScriptPlace.CLOSING)
            session.segment.enter(Phase.DONE)
            self._reporter.check_final_weights(steps)
        self._detach(if_misaligned=ENDED_EARLY)

    def release(self) -> None:
        """Remove the hooks and free the copies, once protection has ended permanently. Call outside an update."""
        if self._is_released:
            return
        self._is_released = True
        unprotected.release_all(
            unprotected.remove_hooks,
            self._files.close,
            self._drills.close,
            self._mirror.close,
            self._tensors.stop,
            self._snapshots.release,
            self._collectives.release,
            pinned.release_buffers,
        )

    # ---- the rank's condition -------------------------------------------------------------------

    @property
    def _tracks_state(self) -> bool:
        """Whether a snapshot may still follow. Any thread may turn protection off, in any condition."""
        return not (self._session.groups.observing or self._is_released)

    @property
    def _takes_snapshots(self) -> bool:
        return self.condition is RankCondition.COMMITTING and self._tracks_state

    def _advance(self, event: CommitEvent) -> None:
        self.condition = next_condition(self.condition, event)

    def _detach(self, *, if_misaligned: str) -> None:
        """Go on without barriers. `if_misaligned` is the reason to report unless the job has simply finished."""
        self._advance(CommitEvent.BARRIERS_ENDED)
        self._inputs.stop()
        self._mirror.close()
        if self._collectives.watcher.misaligned:
            self._session.unsupported(if_misaligned)
        self._collectives.stop_logging()
