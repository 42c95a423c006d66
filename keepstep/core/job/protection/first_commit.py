"""Report a job as unprotected while it runs without ever having reached a commit point.

Such a job may train with an optimizer that Keepstep cannot see, or may only have a long setup or first step. The two
look alike, so this changes what users are told and nothing that is done to the job.
"""

from __future__ import annotations

from keepstep.core.events import BackwardPassesCounted
from keepstep.core.job.protection.script_restarts import with_outcome
from keepstep.core.job.protection.self_checks import protection
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase

NOTICE_AFTER_S = 300.0
_ADVICE = (
    "Protection begins with such steps, so a long setup or first step needs no action. If the script updates "
    "its weights in another way, as Keras and fastai do by default, use an optimizer of torch.optim"
)


def backward_passes_counted(state: JobState, event: BackwardPassesCounted, now_s: float) -> None:
    """Report the job early, because it seems to be training."""
    if state.is_member(event.worker) and state.awaits_first_commit and state.phase is JobPhase.RUNNING:
        _report(state, f"{event.passes} backward passes", now_s)


def advance_first_commit(state: JobState, now_s: float) -> None:
    """Report the job once its time is up, and withdraw the report at its first step."""
    if state.protection.no_commit_reason and not state.awaits_first_commit:
        _set_reason(state, None)
        if protection(state).on:
            state.log("the script has committed its first step: protection begins")
    # Once the job has been reported, the time only serves to close the incident of a restart.
    is_settled = state.protection.no_commit_reason is not None and state.incident is None
    if is_settled or not state.awaits_first_commit or state.phase is not JobPhase.RUNNING:
        state.protection.commit_expected_s = None
    elif state.protection.commit_expected_s is None:
        state.protection.commit_expected_s = now_s + NOTICE_AFTER_S
    elif now_s >= state.protection.commit_expected_s:
        state.protection.commit_expected_s = None
        _report(state, f"{NOTICE_AFTER_S / 60:.0f} minutes", now_s)


def _report(state: JobState, span: str, now_s: float) -> None:
    if state.gone():
        return  # the job is ending or about to restart
    if state.protection.no_commit_reason is None:
        reason = f"Keepstep has seen no step() of a torch.optim.Optimizer in the first {span}. {_ADVICE}"
        if not state.transparent:
            reason = (
                f"no step of run.steps() was committed in the first {span}. Protection begins with such steps"
            )
        _set_reason(state, reason)
        if protection(state).on:  # otherwise the user already has a better reason
            state.log(with_outcome(state, f"protection off: {reason}"), "warning")
    # The first commit closes the incident of a restart. Without one, the job would be shown as recovering for ever.
    has_restarted = state.incident is not None and state.incident.resolution == "restarted_in_setup"
    if has_restarted and state.recovery.failure_report is None:
        state.close_incident(now_s, "rollback")


def _set_reason(state: JobState, reason: str | None) -> None:
    state.protection.no_commit_reason = reason
    state.persist("note", {"about": "no_commit", "reason": reason})
