"""`RecoveryVerifier`: tells the open incident what a recovery has assumed, and why it may be inexact."""

from __future__ import annotations

from keepstep.core.replicas.comparison import list_names
from keepstep.core.types import Course
from keepstep.transparent import library_limits
from keepstep.transparent.capture import ScriptState
from keepstep.transparent.census.service import LIBRARY_STATE, Census
from keepstep.transparent.commit.self_checks import FIRST_COMMUNICATION, MAX_LISTED, CommitChecks
from keepstep.transparent.problems import list_reasons
from keepstep.transparent.sandbox.inputs.watch import RankInputs
from keepstep.transparent.takeover.recovery import RecoveryThread
from keepstep.worker.session.recovery.recovery_steps import report_assumed, report_inexact
from keepstep.worker.session.session import Session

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
        report_inexact(session, self._script.tensors.restore.verify_recovery())
        # The controller may have begun this recovery before it learned that the step was unprotected.
        if self._checks.is_update_unrepeatable:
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
