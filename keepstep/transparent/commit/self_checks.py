"""`CommitChecks`: the self-checks by which a rank tells the controller whether its last step can be recovered."""

from __future__ import annotations

from collections.abc import Sequence

from torch.optim import Optimizer

from keepstep.core.failure_reports import RECORD_CHECK
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.problems import REPLICA_CHECK, Problem, list_reasons
from keepstep.transparent.tensors import Alone, NoReplica, TensorState, Unshared
from keepstep.transparent.tensors.findings import ReplicasUnknown
from keepstep.transparent.tensors.optim import traits
from keepstep.worker.session.checks import SUCCESSES_TO_PASS
from keepstep.worker.session.session import Session

MAX_LISTED = 3

COMMUNICATES_LATE = (
    "the optimizer communicates in an update although it did not in its first, so a failure there could not be "
    "repaired. Use another optimizer, or move these collectives out of optimizer.step()."
)
FIRST_COMMUNICATION = "the first update of an optimizer that communicates cannot be repeated"
UNCOVERED = "no other rank holds {state}, and no mirror does: {why}"
_UPDATE_CHECK = "update"
_MIN_PASS_INTERVAL_STEPS = 5  # a check that fails more often than this would flood the ledger


class CommitChecks:
    """Checks the record, the copies of the tensors, and the update. A commit point calls the methods in this order.

    Attributes:
        is_update_unrepeatable: The last update has issued collectives within its commit point.
    """

    def __init__(self, session: Session, tensors: TensorState, mirror: TransparentMirror) -> None:
        self.is_update_unrepeatable = False
        self._session = session
        self._tensors = tensors
        self._mirror = mirror
        self._unreplicated: list[NoReplica] = []  # found by the last capture
        self._lacks_replica_sets = False
        self._earliest_pass_step = 0
        self._collectives_before_update = 0

    def check_capture(self, problems: Sequence[Problem], step: int) -> bool:
        """Return whether a record with these problems can be restored. A mirror may yet stand in for a replica."""
        self._unreplicated = [problem for problem in problems if isinstance(problem, NoReplica)]
        others = [problem for problem in problems if not isinstance(problem, NoReplica)]
        if others:
            self._session.checks.failed(RECORD_CHECK, list_reasons(others, MAX_LISTED), step)
        return not others

    def check_record(self, *, is_backing_off: bool) -> None:
        """End a brief loss of protection, as while a thread communicates, once a step with a record is committed."""
        checks = self._session.checks
        step = self._session.machine.step_count
        # The other ranks may be skipping captures too, and need a few steps to resume them.
        if is_backing_off:
            self._earliest_pass_step = step + SUCCESSES_TO_PASS
        if checks.is_recovering(RECORD_CHECK) and step >= self._earliest_pass_step:
            self._earliest_pass_step = step + _MIN_PASS_INTERVAL_STEPS
            checks.passed(RECORD_CHECK)

    def check_copies(self, *, is_backing_off: bool) -> None:
        """Report whether a replica or a mirror holds the step that has just been committed."""
        checks = self._session.checks
        step = self._session.machine.step_count
        problems = self._unreplicated
        is_alone = any(isinstance(problem, Alone) for problem in problems)
        needs_mirror = is_alone or all(isinstance(problem, Unshared) for problem in problems)
        lacked_sets = self._lacks_replica_sets
        self._lacks_replica_sets = any(isinstance(problem, ReplicasUnknown) for problem in problems)
        if not problems and lacked_sets and not is_backing_off:
            checks.passed(REPLICA_CHECK)  # at once, because the sets are never forgotten
        elif not problems:
            checks.held(REPLICA_CHECK)
        elif needs_mirror and self._mirror.covered:
            checks.passed(REPLICA_CHECK)
        elif needs_mirror and not self._lacks_replica_sets and (why := self._mirror.why_uncovered()):
            state = "its parameters and optimizer state" if is_alone else problems[0].path
            checks.failed(REPLICA_CHECK, UNCOVERED.format(state=state, why=why), step)
        else:
            checks.failed(REPLICA_CHECK, list_reasons(problems, MAX_LISTED), step)

    def before_update(self) -> None:
        """Start counting the collectives of the update."""
        self._collectives_before_update = self._session.groups.collectives

    def check_update(self, optimizer: Optimizer) -> None:
        """Defer the later updates if this one has issued collectives. No replacement could issue these again."""
        session = self._session
        was_unrepeatable = self.is_update_unrepeatable
        self.is_update_unrepeatable = session.groups.collectives != self._collectives_before_update
        if not self.is_update_unrepeatable:
            if was_unrepeatable:
                session.checks.passed(_UPDATE_CHECK)
        elif session.groups.observing or not self._tensors.capture.is_first_update:
            session.unsupported(COMMUNICATES_LATE)
        else:
            traits.defer_updates(optimizer)
            step = session.machine.step_count
            # The job's first step, and a step of which no copy exists, are not protected anyway.
            if step and (self._mirror.covered or not self._tensors.peers.is_alone):
                session.checks.failed(_UPDATE_CHECK, FIRST_COMMUNICATION, step)
