"""`StepTrialClient`: holds back a step that differs from the lost rank's until the controller has judged it.

`core/job/retries/differences.py` has the rule. It serves both modes.
"""

from __future__ import annotations

from keepstep import clock
from keepstep.core.actions import AcceptStep
from keepstep.core.events import StepDiffered
from keepstep.core.repeated_step import StepComparison, StepValues, digest_of_attempt
from keepstep.exit_codes import EXIT_STRANDED
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.session.recovery.recovery_steps import report_reasons
from keepstep.worker.session.session import Session
from keepstep.worker.session.timeouts import timeout_s


class StepTrialClient:
    """A rank's side of the trial. Call it on the training thread, before the step's record is stored."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._accepted_step = -1
        session.subscribe(AcceptStep, self._on_accept)

    @property
    def is_accepted(self) -> bool:
        """Whether the running step may commit although it differs."""
        return self._accepted_step >= self._session.machine.step_count

    def await_acceptance(self, comparison: StepComparison, values: StepValues) -> None:
        """Report this attempt at the step. Unless the controller accepts it, this process is killed."""
        session = self._session
        step = session.machine.step_count
        report_reasons(session)
        session.segment.enter(Phase.WAITING)
        session.link.send(
            StepDiffered(
                worker=session.worker,
                generation=session.generation_number,
                step=step,
                comparison=comparison,
                result=digest_of_attempt(values, session.inexact.other_batches),
            )
        )
        limit_s = timeout_s(session, "setup")
        with session.lock:
            is_over = clock.wait_for(
                session.lock, lambda: self._accepted_step >= step or session.released, limit_s
            )
        if not is_over:
            session.terminate(f"step {step} was not accepted within {limit_s:g} s", status=EXIT_STRANDED)
        session.inexact.other_batches.clear()

    def _on_accept(self, message: AcceptStep) -> None:
        with self._session.lock:
            self._accepted_step = max(self._accepted_step, message.step)
            self._session.lock.notify_all()
