"""`RecoveryVerifier`: keeps a wrong recovery from committing, and reports what a recovery has assumed."""

from __future__ import annotations

from keepstep.core.repeated_step import needs_trial, with_other_batches
from keepstep.core.replicas.comparison import list_names
from keepstep.core.types import Course
from keepstep.transparent import library_limits, step_values
from keepstep.transparent.capture import ScriptState
from keepstep.transparent.census.service import LIBRARY_STATE, Census
from keepstep.transparent.commit.self_checks import FIRST_COMMUNICATION, MAX_LISTED, CommitChecks
from keepstep.transparent.problems import list_reasons
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.sandbox.inputs.watch import RankInputs
from keepstep.transparent.takeover.recovery import RecoveryThread
from keepstep.worker.session.recovery.recovery_steps import fail_if_wrong, report_assumed
from keepstep.worker.session.recovery.step_trial import StepTrialClient
from keepstep.worker.session.session import Session
from keepstep.worker.tensors import rnn_dropout

MAX_ASSUMED = 32  # variables that an incident names, and inputs


class RecoveryVerifier:
    """A rank's checks after a recovery. They run on the training thread, before it reports the resumption."""

    def __init__(
        self,
        session: Session,
        script: ScriptState,
        recovery: RecoveryThread,
        census: Census,
        checks: CommitChecks,
    ) -> None:
        self._session = session
        self._script = script
        self._recovery = recovery
        self._census = census
        self._checks = checks
        self._trial = StepTrialClient(session)

    def report_assumptions(self, inputs: RankInputs) -> None:
        """After a takeover, report what the restored snapshot had not checked, and which inputs have changed."""
        assumptions = self._script.heap.assumptions
        if assumptions.unverified:
            self._census.withhold(assumptions.unverified)
        names = [name[:200] for name in assumptions.constant]
        if len(names) > MAX_ASSUMED:
            names[MAX_ASSUMED:] = [f"{len(names) - MAX_ASSUMED} more variables"]
        differences = inputs.differences
        listed = [text[:500] for text in differences.listed]
        if len(listed) > MAX_ASSUMED:
            self._session.log(f"changed inputs: {'; '.join(listed)}")
            listed[MAX_ASSUMED:] = [
                f"{len(listed) - MAX_ASSUMED} more files, which the replacement's log names"
            ]
        reasons = (
            assumptions.unverified,
            library_limits.why_unverified(),
            list_reasons(differences.unverified, MAX_LISTED),
        )
        unverified = "; ".join(filter(None, reasons))
        report_assumed(self._session, [*names, LIBRARY_STATE], unverified, changed_inputs=listed)

    def verify_if_due(self) -> None:
        """After a recovery, check the copied tensors, and look for changes that the lost rank's snapshot missed."""
        session = self._session
        with session.lock:
            if not self._recovery.verification_due:
                return
            self._recovery.verification_due = False
            courses = self._recovery.unverified_courses
            self._recovery.unverified_courses = set()
        inexact = session.inexact
        if reason := self._script.tensors.restore.verify_recovery():
            inexact.mark(reason, once=True)
        # The lost rank may have opened it in this step too, so only a step that differs shows an error.
        if reason := process_inputs().why_new_version_is_read():
            inexact.mark(reason, once=True)
        # The controller may have begun this recovery before it learned that the step was unprotected.
        if self._checks.is_update_unrepeatable:
            inexact.mark(FIRST_COMMUNICATION, once=True)
        # Nothing can be compared with a rank that has no replica, but it ran the same code as this one.
        if Course.REBUILD in courses and (written := self._script.tensors.restore.missed_writes()):
            inexact.mark_wrong(f"the script changed {list_names(written)} without the snapshots noticing")
        has_restored = not courses.isdisjoint((Course.RECEIVE, Course.REBUILD))
        generation = session.machine.generation
        # A migration's source has checked its own snapshot, in `may_migrate`.
        is_migration = generation is not None and generation.planned
        if has_restored and not is_migration and (missed := self._script.heap.scan_all()):
            inexact.mark_wrong(f"the snapshots missed a change in {list_reasons(missed, MAX_LISTED)}")
        # These are variables of libraries, of which many are caches.
        if missed := self._census.scan(session.machine.step_count):
            inexact.mark(f"the snapshots missed a change in {list_reasons(missed, MAX_LISTED)}", once=True)

    def may_migrate(self) -> bool:
        """Return False if this rank is about to migrate, and its snapshot may lack a recent change.

        The switch then waits for a later step, because a wrong restore would roll back a healthy job.
        """
        plan = self._session.machine.planned
        return plan is None or self._session.worker not in plan.donors or not self._script.heap.scan_all()

    def hold_back_step(self) -> bool:
        """Exit if the recovery is wrong, or let the controller judge a repeated step that differs.

        Call before the step's record is stored. Returns True after a wait, in which a recovery may have happened.
        """
        session = self._session
        fail_if_wrong(session, has_trained=True)
        comparison = step_values.recorder.comparison
        if session.inexact.other_batches:
            comparison = with_other_batches(comparison)
        if comparison is None or self._trial.is_accepted:
            return False
        # Another dropout mask is no reason to end a job, and it explains any loss.
        if not comparison.batches_differ and rnn_dropout.why_unrestorable():
            return False
        if not needs_trial(comparison, has_known_gap=bool(session.inexact.reasons())):
            return False
        self._trial.await_acceptance(comparison, step_values.recorder.ended)
        return True
