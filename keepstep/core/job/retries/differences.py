"""Decide what it means that a repeated step differs from its first attempt: missing state, or a random script.

A rank whose step differs stays out of the commit barrier until the controller accepts the step. The controller restarts
the first such rank in place, so that further workers repeat the step from the same snapshot. If their results differ
from each other, the script does not repeat itself, and has no single right result. If they all agree, it does, and the
lost rank has had something that its snapshot lacks. One rank suffices to hold up the commit, so the others are accepted.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace

from keepstep.core.actions import AcceptStep
from keepstep.core.causes import RecoveryFault
from keepstep.core.events import RestoreFailed, StepDiffered
from keepstep.core.job.restarts_in_place import can_restore, kill_to_restart, restore_failed
from keepstep.core.job.scheduling.migration import retire_donors
from keepstep.core.repeated_step import describe_difference, summarize_comparisons
from keepstep.core.state.incident import STEP_TRIAL, UNREPEATABLE, Incident
from keepstep.core.state.job_state import JobState

# Two attempts may agree by chance if the script only chooses among a few values. A random script pays for none of the
# attempts after the first that disagrees.
AGREEING_ATTEMPTS = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class StepTrial:
    """The `workers` of `rank` that have repeated `step` with the same `result`. It `is_over` once one is accepted."""

    rank: int
    step: int
    result: str
    workers: list[int]
    is_over: bool = False


def step_differed(state: JobState, event: StepDiffered, now_s: float) -> None:
    """Accept the step, have another worker repeat it, or fail the recovery."""
    worker = state.members.workers.get(event.worker)
    if worker is None or not worker.active or not state.is_member(event.worker):
        return
    incident = state.incident
    # A report is sent again after each reconnect, also long after its step.
    is_open = incident is not None and event.generation in incident.generations
    if incident is None or not is_open or _may_commit(state, incident, event, now_s):
        state.actions.append(AcceptStep(worker=event.worker, step=event.step))


def _may_commit(state: JobState, incident: Incident, event: StepDiffered, now_s: float) -> bool:
    """Return True, or else kill the worker."""
    rank = state.member_ranks[event.worker]
    # The fault cannot have changed the batches of earlier steps.
    if not (incident.trusts_first_attempt() or event.comparison.reread_differs):
        return True
    stored = incident.evidence.get(STEP_TRIAL)
    trial = StepTrial(rank=rank, step=event.step, result=event.result, workers=[])
    if stored is not None and stored["step"] >= event.step:
        trial = StepTrial(**stored)
    if trial.is_over or (trial.rank, trial.step) != (rank, event.step):
        return True
    if state.recovery.is_script_unrepeatable or event.result != trial.result:
        if not state.recovery.is_script_unrepeatable:
            state.log(f"step {event.step} has another result each time, so the script does not repeat itself")
        state.recovery.is_script_unrepeatable = True
        incident.evidence[UNREPEATABLE] = True
        state.persist("incident_phase", incident.body())
        return True

    workers = sorted({*trial.workers, event.worker})
    assert state.newest is not None
    has_copy = can_restore(state, {event.worker, *state.newest.donors})
    may_try_again = len(workers) < AGREEING_ATTEMPTS and has_copy
    # One result proves nothing, and the worker's state has no other copy from which to get a second.
    is_undecidable = len(workers) == 1 and not may_try_again
    incident.evidence[STEP_TRIAL] = asdict(replace(trial, workers=workers, is_over=is_undecidable))
    state.persist("incident_phase", incident.body())
    if is_undecidable:
        return True
    difference = describe_difference(event.comparison)
    if may_try_again:
        text = f"has repeated step {event.step} with {difference}, which may be chance"
        retire_donors(state)  # or a migration's source would get its rank back, and nothing would be decided
        kill_to_restart(state, state.members.workers[event.worker], text, now_s)
        return False
    incident.comparison = summarize_comparisons({rank: event.comparison}, trusts_first=True)
    example = "a loader's position" if event.comparison.reread_differs else "state in native code"
    reason = (
        f"{len(workers)} workers have repeated step {event.step} with the same result, but the lost one had "
        f"{difference}. So the training depends on something that the snapshot lacks, such as {example}"
    )
    if incident.inexact_reason:
        reason += f" ({incident.inexact_reason})"
    failure = RestoreFailed(
        worker=event.worker, rank=rank, reason=reason, fault=RecoveryFault.HIDDEN_STATE, has_trained=True
    )
    restore_failed(state, failure, now_s)
    return False
