"""A live rank's commit points: store a snapshot, pass the commit barrier, and account for the update."""

from __future__ import annotations

import contextlib
import dataclasses
import sys
import time
import traceback
from collections.abc import Iterable

from torch import Tensor
from torch.optim import Optimizer

from keepstep import gpu_waits
from keepstep.core.checkpoints.barrier import end_of_protection, nan_found, rehearsal_due
from keepstep.core.replicas.comparison import list_names
from keepstep.core.types import BACKWARD_LOSS_KEY, Course, Generation, Lineage
from keepstep.core.worker.events import (
    BarrierPassed,
    BlockEnded,
    EnterBarrier,
    GradientsCompleted,
    StateAdopted,
)
from keepstep.core.worker.phase import WorkerPhase
from keepstep.transparent import backward_loss, library_limits, step_values, unprotected
from keepstep.transparent.capture import CommitPoint, RouteTracker, ScriptState
from keepstep.transparent.census.service import LIBRARY_STATE, Census
from keepstep.transparent.changes.report import RateReport
from keepstep.transparent.checkpointing.saving import SnapshotCheckpointer
from keepstep.transparent.device_wait import CaptureAbandoned, DeviceWait
from keepstep.transparent.drill.source import DrillSource
from keepstep.transparent.external import takeovers
from keepstep.transparent.journal.service import FileJournal
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.problems import RECORD_CHECK, REPLICA_CHECK, Problem, list_reasons
from keepstep.transparent.process.executor_tasks import tasks
from keepstep.transparent.records import CommitRecord, RecordStore
from keepstep.transparent.sandbox.inputs.watch import RankInputs
from keepstep.transparent.step_retry import StepRetry
from keepstep.transparent.takeover.recovery import RecoveryThread
from keepstep.transparent.tensors import Alone, NoReplica, StateReports, Unshared
from keepstep.transparent.tensors.findings import ReplicasUnknown
from keepstep.transparent.tensors.optim import traits
from keepstep.transparent.tensors.optim.optimizers import tracked_optimizers
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.process import overhead
from keepstep.worker.session.checks import SUCCESSES_TO_PASS
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.recovery.recovery_steps import report_assumed, report_inexact, report_resumed
from keepstep.worker.session.reports import ReportWriter
from keepstep.worker.session.session import Session
from keepstep.worker.session.store_errors import StoreErrorGuard
from keepstep.worker.session.watchers.nan_watch import NanWatch
from keepstep.worker.transfer import pinned

MAX_LISTED = 3
MAX_ASSUMED = 32  # variables that an incident names, and inputs

MISALIGNED = (
    "the ranks call optimizer.step() different numbers of times, so they have no common step to recover to. "
    "Give every rank the same number of batches."
)
COMMUNICATES_LATE = (
    "the optimizer communicates in an update although it did not in its first, so a failure there could not be "
    "repaired. Use another optimizer, or move these collectives out of optimizer.step()."
)
FIRST_COMMUNICATION = "the first update of an optimizer that communicates cannot be repeated"
UNCOVERED = "no other rank holds {state}, and no mirror does: {why}"
ENDED_EARLY = (
    "the script has ended on this rank while other ranks still train. If it caught an exception, let that end "
    "the job. Otherwise give every rank the same number of batches."
)
HISTORY = (
    "warning: the script keeps {1:,} tensors from earlier steps, as in {0}. Each snapshot checks all of them, so "
    "steps get slower. Keep numbers from item(), or a running sum."
)
INTERNAL = "Keepstep could not capture the script's state ({error}). Please report this."
# The periods are powers of two, so that ranks with different ones still capture together.
MIN_PERIOD_STEPS, MAX_PERIOD_STEPS, CAPTURES_PER_PERIOD = 8, 256, 3
_FAILING_RANKS = "failing-ranks"
_UPDATE_CHECK = "update"
_MIN_PASS_INTERVAL_STEPS = 5  # a check that fails more often than this would flood the ledger


class CaptureBackoff:
    """Lets a rank skip captures, apart from ever rarer attempts. As long as any rank is protected, it may need this one."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._passed_step = 0
        self._counted_in: AgentStore | None = None
        self._errors = StoreErrorGuard(session, "captures cannot pause while the job is unprotected")

    @property
    def is_active(self) -> bool:
        """Whether this rank has told the others that it needs no captures of them."""
        return self._counted_in is not None

    def may_skip(self, step: int) -> bool:
        """Call at each commit point, before its capture."""
        store = self._session.store
        if not self._session.checks.failed_last:
            self._passed_step = step
        period = min(MAX_PERIOD_STEPS, 1 << (step - self._passed_step).bit_length() >> 1)
        is_failing, was_counted = period >= MIN_PERIOD_STEPS, store is self._counted_in
        if store is None or not (is_failing or was_counted):
            return False
        self._counted_in = store if is_failing else None
        failing_ranks = 0
        with self._errors.using(store):
            # A rank is protected again after ten successes, so the others have long resumed by then.
            failing_ranks = store.add(_FAILING_RANKS, is_failing - was_counted)
        return (
            is_failing and failing_ranks == self._session.world_size and step % period >= CAPTURES_PER_PERIOD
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
        mirror: TransparentMirror,
        census: Census,
        inputs: RankInputs,
        drills: DrillSource,
        saver: SnapshotCheckpointer,
        faults: Faults,
        progress: LoopProgress,
    ) -> None:
        self._session = session
        self._script = script
        self._collectives = script.collectives
        self._recovery = recovery
        self._store = store
        self._files = FileJournal(
            session, store, RECORD_CHECK, on_full=census.withhold, on_write=inputs.note_write
        )
        self._inputs = inputs
        self._mirror = mirror
        self._unreplicated: list[Problem] = []  # found by the last capture
        self._lacked_replica_sets = False
        self._census = census
        self._drills = drills
        self._saver = saver
        self._faults = faults
        self._progress = progress
        self._reports = ReportWriter(session.identity.run_dir, session.worker, session.world_size)
        self._state_reports = StateReports(session, script.tensors, self._reports)
        self._nan_watch = NanWatch(session, self._parameters)
        self._retry = StepRetry(session, script.tensors, mirror, lambda: recovery.settled)
        self._routes = RouteTracker(script.collectives, inputs, keeps_first_heaps=session.checkpoints.enabled)
        self._is_in_setup = False  # all commit points so far were empty updates
        self._uses_barriers = True  # False once the ranks are misaligned, or have finished
        self._end = unprotected.ProtectionEnd(session)
        self._is_released = False
        self._only_counts_steps = False
        self._is_paused = False  # the last commit point had no capture, because the job is unprotected
        self._backoff = CaptureBackoff(session)
        self._collectives_before_update = 0
        self._is_unrepeatable = False  # the last update issued collectives within its commit point
        self._earliest_pass_step = 0
        self._committed_ns = 0
        self._rate_report: RateReport | None = None  # after a resume with changes
        backward_loss.recorder.is_recording = True
        # A loss leaves the GPU while the training thread is in `backward()`, where the rank may die.
        self._collectives.watcher.on_poll = step_values.recorder.publish
        drills.begin_segment()
        faults.at("setup")
        faults.begin_block()

    @property
    def _captures(self) -> bool:
        return not (self._session.groups.observing or self._is_released)

    def _parameters(self) -> Iterable[Tensor]:
        """Return the optimizers' parameters. A protected rank's layout still has them after the script has ended."""
        if (layout := self._script.tensors.layout) is not None:
            return layout.parameters.values()
        return {
            parameter for optimizer in tracked_optimizers() for parameter in traits.parameters_of(optimizer)
        }

    def resume(
        self, record: CommitRecord, optimizer: Optimizer, rate_report: RateReport | None = None
    ) -> None:
        """Continue after the commit point of `record`, which this replacement has restored."""
        lineage = self._session.machine.lineage
        self._rate_report = rate_report
        backward_loss.recorder.end_step(waits_for_gpu=False)  # that of the warm-up, which is not reported
        route = dataclasses.replace(record.route, files=self._inputs.completed(record.route.files))
        record = dataclasses.replace(record, route=route)
        self._routes.resume(record)
        self._drills.resume(record)
        self._census.restored(record.state.step)
        if reason := self._script.heap.assumptions.unverified:
            self._census.withhold(reason)
        self._report_assumptions()
        record = record if record.identity else self._saver.with_identity(record)
        self._save(record, lineage.step, lineage.digest)
        self._store.mark_committed()
        self._saver.committed(record)
        self._retry.committed(record)
        self._state_reports.after_update(optimizer, recovering=True)
        self._mirror.after_update(described=self._state_reports.described)
        self._files.resume(record)
        generation = self._session.machine.generation
        self._begin_segment(
            is_repeated=generation is not None and not (generation.fresh or generation.planned)
        )

    def _report_assumptions(self) -> None:
        """Tell the open incident what the restored snapshot had not checked, and which inputs have changed."""
        assumptions = self._script.heap.assumptions
        names = [name[:200] for name in assumptions.constant]
        if len(names) > MAX_ASSUMED:
            names[MAX_ASSUMED:] = [f"{len(names) - MAX_ASSUMED} more variables"]
        inputs = self._inputs.differences
        listed = [text[:500] for text in inputs.listed]
        if len(listed) > MAX_ASSUMED:
            self._session.log(f"changed inputs: {'; '.join(listed)}")
            listed[MAX_ASSUMED:] = [
                f"{len(listed) - MAX_ASSUMED} more files, which the replacement's log names"
            ]
        reasons = (
            assumptions.unverified,
            library_limits.why_restore_is_unverified(),
            list_reasons(inputs.unverified, MAX_LISTED),
        )
        unverified = "; ".join(filter(None, reasons))
        report_assumed(self._session, [*names, LIBRARY_STATE], unverified, changed_inputs=listed)

    def before_update(self, point: CommitPoint) -> None:
        """Return when the step is committed. After a failure, that is once the replacement has caught up."""
        session = self._session
        self._faults.check_device()
        self._faults.end_block()
        backward_loss.recorder.end_step(waits_for_gpu=self._captures and not self._is_paused)
        if self._only_counts_steps:
            self._retry.check_unprotected(point.optimizer)
            return
        self._check_lasting_problems()
        self._collectives.await_tasks()
        self._drills.end_segment()
        self._files.end_segment()
        began_ns = time.monotonic_ns()
        generation = session.machine.generation
        self._recovery.start()
        self._uses_barriers = self._commit(point)
        if session.machine.generation is generation:  # do not count time spent in a recovery
            session.segment.count_barrier(time.monotonic_ns() - began_ns)
        session.groups.waits.end(session.segment.phase_since_ns)
        if self._rate_report is not None:
            self._rate_report.before_update(point.optimizer)
        session.segment.enter(Phase.UPDATE)
        self._faults.at("after_gate")
        if self._captures:
            with overhead.SNAPSHOT:
                self._script.tensors.before_update(point.optimizer)
        else:
            self._script.tensors.stop()
        self._faults.begin_update()
        self._collectives_before_update = session.groups.collectives

    def _check_lasting_problems(self) -> None:
        session = self._session
        if reason := self._collectives.why_job_cannot_recover():
            session.checks.disable(reason, session.machine.step_count)
        elif reason := self._collectives.why_rank_cannot_recover():
            self._end.count_rank(reason)

    def after_update(self, optimizer: Optimizer) -> None:
        """Count the step, also if the update raised an exception that the script may handle."""
        if self._uses_barriers and not self._only_counts_steps:
            self._end_committed_step(optimizer)
        else:
            self._end_unprotected_step(optimizer)
        if self._end.is_agreed or not self._uses_barriers:
            self._only_counts_steps = True
            self.release()

    def release(self) -> None:
        """Remove the hooks and free the copies, once protection has ended for good. Call outside an update."""
        if self._is_released:
            return
        self._is_released = True
        unprotected.release_all(
            unprotected.remove_hooks,
            self._files.close,
            self._drills.close,
            self._mirror.close,
            self._script.tensors.stop,
            self._script.heap.release,
            self._census.close,
            self._routes.release,
            self._store.release,
            self._collectives.release,
            pinned.release_buffers,
        )

    def _end_unprotected_step(self, optimizer: Optimizer) -> None:
        """Count a step that has had no barrier, for the status and for the detection of failures."""
        session = self._session
        segment = session.segment
        self._faults.end_block()
        self._faults.at("block_end")
        self._state_reports.count_prior_updates(optimizer)
        segment.step += 1
        segment.enter(Phase.STEP)
        if self._uses_barriers:
            # The controller tells a busy node from a lost one by published steps. No recovery relies on them now.
            segment.published = segment.step - 1
            lineage = Lineage(session.machine.lineage.digest, segment.step)
            session.dispatch(StateAdopted(step=segment.step, lineage=lineage))
            self._collectives.drop_destroyed_groups()
        self._report_step()
        self._state_reports.after_update(optimizer, recovering=False)
        self._begin_segment()

    @overhead.SNAPSHOT
    def _end_committed_step(self, optimizer: Optimizer) -> None:
        session = self._session
        # An update that has raised is incomplete, and the mirror is about to take it for the committed one.
        session.retries_exceptions = sys.exception() is None
        self._faults.end_block()
        if self._captures:
            self._script.tensors.after_update(optimizer)
        self._check_communication(optimizer)
        self._faults.at("block_end")
        self._state_reports.count_prior_updates(optimizer)
        with session.lock:
            session.segment.enter(Phase.STEP)
            session.dispatch(BlockEnded())
            session.segment.step = session.machine.step_count
            if self._progress.resumption_due and self._recovery.settled:
                self._progress.resumption_due = False
                report_resumed(session, self._reports, step_values.recorder.take_comparison())
            self._recovery.migration.after_update(lambda: self._recovery.settled)
        self._report_step()
        self._state_reports.after_update(optimizer, recovering=self._progress.resumption_due)
        self._saver.updated()
        self._drills.updated(covered=self._mirror.covered)
        self._mirror.after_update(described=self._state_reports.described)
        self._begin_segment()

    def _check_communication(self, optimizer: Optimizer) -> None:
        """Defer the later updates if this one has issued collectives. No replacement could issue these again."""
        session, was_unrepeatable = self._session, self._is_unrepeatable
        self._is_unrepeatable = session.groups.collectives != self._collectives_before_update
        if not self._is_unrepeatable:
            if was_unrepeatable:
                session.checks.passed(_UPDATE_CHECK)
        elif not (self._captures and self._script.tensors.capture.is_first_update):
            session.unsupported(COMMUNICATES_LATE)
        else:
            traits.defer_updates(optimizer)
            # Otherwise this step is not protected anyway.
            if session.machine.step_count and (
                self._mirror.covered or not self._script.tensors.peers.is_alone
            ):
                session.checks.failed(_UPDATE_CHECK, FIRST_COMMUNICATION, session.machine.step_count)

    def _report_step(self) -> None:
        """Write the step's loss and when it ended, for the charts, and look for NaN weights."""
        session = self._session
        assert session.rank is not None
        if (loss := backward_loss.recorder.read()) is not None:
            self._reports.waiting[BACKWARD_LOSS_KEY] = loss
        self._reports.flush(session.rank, session.segment.step - 1, session.generation_number)
        self._nan_watch.start(session.segment.step)
        self._nan_watch.collect()

    def finish(self) -> None:
        """Wait until every rank's script has ended, so that the code after the last step is protected too."""
        session = self._session
        steps = session.segment.step
        self._faults.check_device()
        self._collectives.await_tasks()
        self._files.end_segment()
        self._state_reports.at_end()
        self._saver.finish()
        self._collectives.saves.wait()
        if not (self._uses_barriers and steps):
            self._collectives.reconnector.wait_for_direct()
            self._nan_watch.at_end(steps)
            return
        self._faults.end_block()
        # The worker stays masked after this barrier: it must not vote for a step that has no snapshot.
        if (self._collectives.wait_idle() and self._pass_barrier(None, None)) or session.released:
            self._progress.final_step, self._progress.final_barriers = steps, 1
            session.groups.set_state(place=ScriptPlace.CLOSING)
            session.segment.enter(Phase.DONE)
            self._nan_watch.at_end(steps)
        self._stop_barriers(ENDED_EARLY)

    def _begin_segment(self, *, is_repeated: bool = False) -> None:
        session, now_ns = self._session, time.monotonic_ns()
        spent_ns = now_ns - self._committed_ns
        computed_ns = session.groups.waits.take(spent_ns)
        if self._committed_ns:
            session.segment.count_step(spent_ns, computed_ns)
        overhead.end_step(session.segment, spent_ns, session.generation_number)
        # A process group's timeout only counts the script's own time.
        self._committed_ns = session.segment.phase_since_ns = now_ns
        if self._captures:
            self._files.begin_segment()
            tasks.begin_segment()
            self._drills.begin_segment()
        if self._captures and self._uses_barriers and not self._is_paused:
            step_values.recorder.begin_segment(session, is_repeated=is_repeated)
        else:
            step_values.recorder.discard()
        if self._faults.ordered:
            self._faults.note_block_time()
            self._faults.at("between")
            self._faults.begin_block()

    def _commit(self, point: CommitPoint) -> bool:
        """Return False if there can be no more barriers."""
        session = self._session
        device_wait = DeviceWait(self._collectives.wait_idle, is_deferred=self._may_capture_early())
        record = None
        if device_wait.is_deferred or device_wait.finish():
            self._retry.start(point.optimizer)
            with contextlib.suppress(CaptureAbandoned):
                record = self._timed_capture(point, device_wait)
        if device_wait.finish():
            has_samples = self._collectives.issuer.log.follows_samples or takeovers.is_unrepeatable()
            step_values.recorder.end_segment(point.optimizer, has_samples=has_samples)
        self._faults.at("before_commit")
        if device_wait.finish() and self._pass_barrier(point, record):
            with overhead.SNAPSHOT:
                self._store.mark_committed()
                self._inputs.committed()
                self._check_record()
                self._check_copies()
                self._drills.committed(record)
                self._saver.committed(record)
                self._retry.committed(record)
                self._plan_checksums()
                self._collectives.commit()
            session.groups.set_state(place=ScriptPlace.STEP)
            return True
        self._stop_barriers(MISALIGNED)
        self._retry.check_unprotected(point.optimizer)
        return False

    def _plan_checksums(self) -> None:
        """Have the update checksummed if an early abort could damage its result."""
        is_at_risk = self._collectives.reconnector.has_bypassed_log or gpu_waits.has_one_queue()
        self._script.tensors.serving.plan_checksums(is_at_risk=is_at_risk, is_mirrored=self._mirror.covered)

    def _may_capture_early(self) -> bool:
        """Return whether the capture may start while the GPU works. Verifying a recovery or skipping it reads tensors."""
        return (
            self._captures
            and self._recovery.settled
            and not self._recovery.verification_due
            and not self._session.checks.failed_last
            and self._collectives.only_device_is_busy()
        )

    def _stop_barriers(self, if_misaligned: str) -> None:
        self._uses_barriers = False
        self._inputs.stop()
        self._mirror.close()
        if self._collectives.watcher.misaligned:
            self._session.unsupported(if_misaligned)
        self._collectives.stop_logging()

    # ---- the snapshot ---------------------------------------------------------------------------

    @overhead.SNAPSHOT
    def _timed_capture(self, point: CommitPoint, device_wait: DeviceWait) -> CommitRecord | None:
        """Count the capture as a wait. A rank with more objects is no straggler, and a migration would not help it."""
        waits, began_ns = self._session.groups.waits, time.monotonic_ns()
        record = self._capture(point, device_wait)
        if not waits.handed_ns:  # or else it is part of the wait that is still open
            waits.end(began_ns + device_wait.within_capture_ns)  # a slow GPU does make a straggler
        return record

    def _capture(self, point: CommitPoint, device_wait: DeviceWait) -> CommitRecord | None:
        """Return this commit point's record, or None if it could not be restored."""
        if not self._captures:
            return None
        session = self._session
        step = session.machine.step_count
        is_needed = self._mirror.assigned or session.link.welcome.checkpoints is not None
        self._is_paused = self._backoff.may_skip(step) and not is_needed
        if self._is_paused:
            self._routes.skip()
            self._script.tensors.capture.skip_capture()
            return None
        try:
            if not device_wait.is_deferred:  # or else `_pass_barrier` verifies one that has just ended
                self._verify_recovery()
            self._census.at_commit_point(step)
            self._mirror.before_capture()
            self._files.before_capture()
            captured = self._script.capture(point, step, device_wait)
            if (
                reason := self._script.heap.why_unverified()
                or self._script.tensors.capture.why_unverified()
                or library_limits.why_unverified()
            ):
                self._census.withhold(reason)
            self._census.after_capture()
            if captured.state.heap and (history := self._script.heap.growing_history()):
                session.log(HISTORY.format(*history))
            self._follow_setup(point, step)
            record, problems = self._routes.record(captured)
            record = self._files.with_outputs(record)
            problems += self._collectives.problems()
        except Exception as error:  # protection may fail; training must not
            device_wait.finish_within_capture()  # a failed GPU is no fault of the capture
            session.log(traceback.format_exc())
            session.checks.disable(INTERNAL.format(error=f"{type(error).__name__}: {error}"), step)
            return None
        self._unreplicated = [problem for problem in problems if isinstance(problem, NoReplica)]
        if others := [problem for problem in problems if not isinstance(problem, NoReplica)]:
            session.checks.failed(RECORD_CHECK, list_reasons(others, MAX_LISTED), step)
            return None
        return self._saver.with_identity(self._drills.with_history(record))

    def _follow_setup(self, point: CommitPoint, step: int) -> None:
        """The setup goes on after an empty update. Rank 0's warm-up writes its files again, but the others need them."""
        if self._is_in_setup and self._session.rank != 0:
            self._routes.extend_setup()
        self._is_in_setup = (step == 0 or self._is_in_setup) and point.initializes_state()

    def _check_record(self) -> None:
        """End a brief loss of protection, as while a thread communicates, once a step with a record is committed."""
        checks, step = self._session.checks, self._session.machine.step_count
        # The other ranks may be skipping captures too, and need a few steps to resume them.
        if self._backoff.is_active:
            self._earliest_pass_step = step + SUCCESSES_TO_PASS
        if checks.is_recovering(RECORD_CHECK) and step >= self._earliest_pass_step:
            self._earliest_pass_step = step + _MIN_PASS_INTERVAL_STEPS
            checks.passed(RECORD_CHECK)

    def _check_copies(self) -> None:
        """Report whether a replica or a mirror holds the step that has just been committed."""
        if not self._captures or self._is_paused:
            return
        checks, problems = self._session.checks, self._unreplicated
        step, alone = self._session.machine.step_count, any(isinstance(one, Alone) for one in problems)
        needs_mirror = alone or all(isinstance(problem, Unshared) for problem in problems)
        lacked_sets = self._lacked_replica_sets
        self._lacked_replica_sets = any(isinstance(problem, ReplicasUnknown) for problem in problems)
        if not problems and lacked_sets and not self._backoff.is_active:
            checks.passed(REPLICA_CHECK)  # at once, because the sets are never forgotten
        elif not problems:
            checks.held(REPLICA_CHECK)
        elif needs_mirror and self._mirror.covered:
            checks.passed(REPLICA_CHECK)
        elif needs_mirror and not self._lacked_replica_sets and (why := self._mirror.why_uncovered()):
            state = "its parameters and optimizer state" if alone else problems[0].path
            checks.failed(REPLICA_CHECK, UNCOVERED.format(state=state, why=why), step)
        else:
            checks.failed(REPLICA_CHECK, list_reasons(problems, MAX_LISTED), step)

    @overhead.SNAPSHOT
    def _save(self, record: CommitRecord, step: int, lineage: str) -> bool:
        session = self._session
        try:
            self._store.store(record, step, lineage)
        except OSError as error:
            session.checks.failed(
                RECORD_CHECK, f"its snapshot of step {step} cannot be stored: {error}", step
            )
            return False
        session.backup.wait_for_backup()
        session.checks.held(RECORD_CHECK)
        return True

    def _verify_recovery(self) -> None:
        """After a recovery, check the copied tensors, and look for changes that the lost rank's snapshot missed."""
        session = self._session
        with session.lock:
            due, self._recovery.verification_due = self._recovery.verification_due, False
        if not due:
            return
        report_inexact(session, self._script.tensors.restore.verify_recovery())
        if self._is_unrepeatable:  # the failure was faster than the report of that
            report_inexact(session, FIRST_COMMUNICATION)
        plan = session.machine.recovery_plan
        rebuilt = plan is not None and Course.REBUILD in plan.courses.values()
        # Nothing can be compared with a rank that has no replica, but it ran the same code as this one.
        if rebuilt and (written := self._script.tensors.restore.missed_writes()):
            report_inexact(
                session, f"the script changed {list_names(written)} without the snapshots noticing"
            )
        if missed := [*self._script.heap.scan_all(), *self._census.scan(session.machine.step_count)]:
            report_inexact(session, f"the snapshots missed a change in {list_reasons(missed, MAX_LISTED)}")

    # ---- the barrier ----------------------------------------------------------------------------

    def _pass_barrier(self, point: CommitPoint | None, record: CommitRecord | None) -> bool:
        """Pass the barrier, or learn in a recovery that another rank has. Returns False if that cannot happen.

        The final barrier has no `point`.
        """
        session, machine = self._session, self._session.machine
        while True:
            with session.lock:
                session.lock.wait_for(
                    lambda: (
                        self._recovery.settled
                        or machine.phase is WorkerPhase.ROLLING_FORWARD
                        or session.released
                    )
                )
                if machine.phase is WorkerPhase.ROLLING_FORWARD:
                    return True
                if session.released:
                    return False
                generation, after = machine.generation, session.next_lineage
            assert generation is not None
            if self._captures:
                self._verify_recovery()
            veto = None if point is None else self._retry.barrier_signal(generation.number)
            # Without a snapshot and a mirror's entry, no recovery can reach this update.
            stored = veto is None and record is not None and self._save(record, after.step, after.digest)
            if point is not None:
                self._mirror.before_barrier(point, after, stored=stored)
            # A migration's source and its target must not write the same files.
            self._recovery.migration.before_barrier(
                restorable=stored and not self._collectives.saves.any_running
            )
            self._faults.at("gate")
            if self._try_barrier(generation, point, veto):
                return True
            if self._collectives.watcher.misaligned:
                return False

    def _why_no_rehearsal(self) -> str | None:
        """Return why this rank should not restart at this commit point, or None."""
        if self._session.checks.failing or self._is_paused:
            return "it is not protected at this step"
        if self._is_unrepeatable:
            return FIRST_COMMUNICATION
        return "the script is saving a checkpoint of its own" if self._collectives.saves.any_running else None

    def _try_barrier(self, generation: Generation, point: CommitPoint | None, veto: int | None) -> bool:
        """Run the barrier once. A whole recovery may happen whenever the lock is not held.

        A `veto` is this rank's contribution if the step must not be committed.
        """
        session, machine = self._session, self._session.machine
        end_signal = end_of_protection(generation.number)
        final = point is None
        proposes_end = not final and self._end.propose()
        with session.lock:
            if machine.generation is not generation or not self._recovery.settled:
                return False
            if veto is not None:  # the state machine must not offer these gradients in a vote
                contribution = veto
            else:
                (entry,) = session.dispatch(GradientsCompleted())
                assert isinstance(entry, EnterBarrier)
                request = session.checkpoints.encode(entry.pending, final=final)
                contribution = end_signal if proposes_end else request
            # Without barriers the ranks may end at different steps, and the one with the fewest would look hung.
            session.segment.enter(Phase.WAITING if self._end.is_agreed else Phase.GATE)
        pending = self._collectives.barrier(contribution, final=final)
        self._faults.miss_barrier()
        if point is not None and pending == rehearsal_due(generation.number):
            is_canceled = self._retry.rehearse(generation, point.optimizer, self._why_no_rehearsal())
            if (
                not is_canceled or veto is not None
            ):  # the rank that has signaled must store its snapshot first
                return False
            pending = self._collectives.barrier(contribution, final=False)
        if pending == nan_found(generation.number):
            self._retry.reject_step(generation)
            return False
        with session.lock:
            if (
                pending is None
                or machine.generation is not generation
                or machine.phase is not WorkerPhase.IN_BARRIER
            ):
                return False
            ends = pending == end_signal
            session.dispatch(BarrierPassed(pending=session.checkpoints.decode(0 if ends else pending)))
        if ends:
            self._end.accept()
        return True
