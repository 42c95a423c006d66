"""`RankSnapshots`: captures and stores a live rank's record at each commit point, and backs off if that fails."""

from __future__ import annotations

import dataclasses

from keepstep.core.failure_reports import RECORD_CHECK
from keepstep.core.types import Lineage
from keepstep.core.worker.commit import backs_off, may_skip_capture
from keepstep.transparent import library_limits
from keepstep.transparent.capture import CommitPoint, RouteTracker, ScriptState
from keepstep.transparent.census.service import Census
from keepstep.transparent.checkpointing.saving import SnapshotCheckpointer
from keepstep.transparent.commit.self_checks import CommitChecks
from keepstep.transparent.commit.verification import RecoveryVerifier
from keepstep.transparent.deferred import until_backward
from keepstep.transparent.device_wait import DeviceWait
from keepstep.transparent.drill.source import DrillSource
from keepstep.transparent.journal.service import FileJournal
from keepstep.transparent.loaders import rereading
from keepstep.transparent.loaders.copies import keeper
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.problems import Problem, end_protection_after
from keepstep.transparent.process.collector import collector_paused
from keepstep.transparent.records import CommitRecord, RecordStore
from keepstep.transparent.sandbox.inputs.watch import RankInputs
from keepstep.transparent.unprotected import release_all
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.process import overhead
from keepstep.worker.session.session import Session
from keepstep.worker.session.store_errors import StoreErrorGuard

HISTORY = (
    "warning: the script keeps {1:,} tensors from earlier steps, as in {0}. Each snapshot checks all of them, so "
    "steps get slower. Keep numbers from item(), or a running sum."
)
_FAILING_RANKS = "failing-ranks"


class CaptureBackoff:
    """Gathers the facts for `may_skip_capture`. Each generation's store counts the ranks that back off."""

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
        """Call at each commit point, before its capture. A healthy rank makes no request to the store."""
        session = self._session
        store = session.store
        if not session.checks.failed_last:
            self._passed_step = step
        failing_steps = step - self._passed_step
        is_counted = backs_off(failing_steps)
        was_counted = store is self._counted_in
        if store is None or not (is_counted or was_counted):
            return False
        self._counted_in = store if is_counted else None
        failing_ranks = 0
        with self._errors.using(store):
            # A rank is protected again after ten successes, so the others have long resumed by then.
            failing_ranks = store.add(_FAILING_RANKS, int(is_counted) - int(was_counted))
        return may_skip_capture(
            step, failing_steps=failing_steps, all_ranks_back_off=failing_ranks == session.world_size
        )


class RankSnapshots:
    """The records of this rank. Use it on the training thread. A failure costs protection, and does not raise."""

    def __init__(
        self,
        session: Session,
        script: ScriptState,
        *,
        store: RecordStore,
        files: FileJournal,
        mirror: TransparentMirror,
        census: Census,
        inputs: RankInputs,
        drills: DrillSource,
        saver: SnapshotCheckpointer,
        checks: CommitChecks,
        verifier: RecoveryVerifier,
    ) -> None:
        self._session = session
        self._script = script
        self._store = store
        self._files = files
        self._mirror = mirror
        self._census = census
        self._inputs = inputs
        self._drills = drills
        self._saver = saver
        self._checks = checks
        self._verifier = verifier
        self._backoff = CaptureBackoff(session)
        self._routes = RouteTracker(script.collectives, inputs, keeps_first_heaps=session.checkpoints.enabled)
        self._is_in_setup = False  # all commit points so far were empty updates
        self._has_committed = False

    def skip_if_backing_off(self) -> bool:
        """Return True if this commit point has no capture. Otherwise, call `capture`."""
        session = self._session
        is_needed = self._mirror.assigned or session.link.welcome.checkpoints is not None
        if not self._backoff.may_skip(session.machine.step_count) or is_needed:
            return False
        self._routes.skip()
        self._script.tensors.capture.skip_capture()
        return True

    def capture(self, point: CommitPoint, device_wait: DeviceWait) -> CommitRecord | None:
        """Return this commit point's record, or None if it could not be restored. Raises CaptureAbandoned."""
        session = self._session
        step = session.machine.step_count
        try:
            # A verification reads tensors. While the GPU works, it is left to the barrier.
            if not device_wait.is_deferred:
                self._verifier.verify_if_due()
            # Its temporaries would start collections, whose survivors count towards the next full one.
            with collector_paused():
                record, problems = self._build_record(point, step, device_wait)
        except Exception as error:  # protection may fail; training must not
            device_wait.finish_within_capture()  # a failed GPU is no fault of the capture
            end_protection_after(error, session)
            return None
        if not self._checks.check_capture(problems, step):
            return None
        return self._saver.with_identity(self._drills.with_history(record))

    def _build_record(
        self, point: CommitPoint, step: int, device_wait: DeviceWait
    ) -> tuple[CommitRecord, tuple[Problem, ...]]:
        script = self._script
        self._census.at_commit_point(step)
        self._mirror.before_capture()
        self._files.before_capture()
        keeper.begin_capture(step)
        captured = script.capture(point, step, device_wait)
        unverified_reason = (
            script.heap.why_unverified()
            or script.tensors.capture.why_unverified()
            or library_limits.why_unverified()
        )
        if unverified_reason:
            self._census.withhold(unverified_reason)
        self._census.after_capture()
        if captured.state.heap and (history := script.heap.growing_history()):
            self._session.log(HISTORY.format(*history))
        self._follow_setup(point, step)
        waypoints = self._routes.waypoint_count
        record, problems = self._routes.record(captured)
        buffers = keeper.end_capture(keeps_previous=self._routes.waypoint_count > waypoints)
        record = dataclasses.replace(record, rereading_s=rereading.take_estimate_s(), buffers=buffers)
        return self._files.with_outputs(record), problems + script.collectives.problems()

    def _follow_setup(self, point: CommitPoint, step: int) -> None:
        """The setup goes on after an empty update. Rank 0's warm-up writes its files again, but the others need them."""
        if self._is_in_setup and self._session.rank != 0:
            self._routes.extend_setup()
        self._is_in_setup = (step == 0 or self._is_in_setup) and point.initializes_state()

    @overhead.SNAPSHOT
    def store(self, record: CommitRecord, lineage: Lineage) -> bool:
        """Store the record whose update leads to `lineage`, and wait for its backup. Returns False if that fails."""
        session = self._session
        try:
            self._store.store(record, lineage.step, lineage.digest)
        except OSError as error:
            reason = f"its snapshot of step {lineage.step} cannot be stored: {error}"
            session.checks.failed(RECORD_CHECK, reason, lineage.step)
            return False
        session.backup.wait_for_backup()
        session.checks.held(RECORD_CHECK)
        return True

    def committed(self, record: CommitRecord | None, *, was_captured: bool) -> None:
        """Report whether the step that has passed its barrier is protected, and offer it to drills and checkpoints."""
        self._store.mark_committed()
        # A round of the inputs' thread competes for the GIL. Only the first is urgent: it publishes their record.
        if self._has_committed:
            until_backward.add(self._inputs.committed)
        else:
            self._inputs.committed()
        self._has_committed = True
        self._checks.check_record(is_backing_off=self._backoff.is_active)
        if was_captured:
            self._checks.check_copies(is_backing_off=self._backoff.is_active)
        self._drills.committed(record)
        self._saver.committed(record)

    def resume(self, record: CommitRecord) -> CommitRecord:
        """Store the record that a takeover has restored, so that a second failure finds it. Returns it as stored."""
        lineage = self._session.machine.lineage
        route = dataclasses.replace(record.route, files=self._inputs.completed(record.route.files))
        record = dataclasses.replace(record, route=route, buffers=keeper.resume())
        self._routes.resume(record)
        self._drills.resume(record)
        self._census.restored(record.state.step)
        self._verifier.report_assumptions(self._inputs)
        if not record.identity:
            record = self._saver.with_identity(record)
        self.store(record, lineage)
        self._store.mark_committed()
        self._saver.committed(record)
        return record

    def release(self) -> None:
        """Free the memory of all snapshots. No capture may follow."""
        rereading.withdraw_estimate()
        release_all(
            self._script.heap.release,
            self._census.close,
            self._routes.release,
            self._store.release,
            keeper.release,
        )
