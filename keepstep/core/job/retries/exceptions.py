"""Decide whether a replacement retries the step in which a rank has raised an exception.

No list tells all faults of a node from the script's errors: a killed loader worker and a lost file system raise
ordinary exceptions. An error of the script shows on every rank, or shows again.

The worker waits for the decision before its exit handlers run, because they may close a tracker's run or delete
files that a replacement needs. It is either killed, or gets `RefuseRetry` and ends as it would without Keepstep.
"""

from __future__ import annotations

from collections.abc import Sequence

from keepstep.core.actions import RefuseRetry
from keepstep.core.causes import RecoveryFault
from keepstep.core.events import ExceptionRaised, RestoreFailed, ScriptFailed
from keepstep.core.job.checkpointing.last_save import save_before_ending
from keepstep.core.job.ending.shutdown import script_failed
from keepstep.core.job.failures.worker_loss import member_lost
from keepstep.core.job.progress import advance_published
from keepstep.core.job.protection.self_checks import why_unrecoverable
from keepstep.core.job.restarts_in_place import (
    can_replace,
    can_restore,
    is_warming_up,
    reserve_own_slot,
    restore_failed,
)
from keepstep.core.job.retries.storage import restart_after_outage, retry_replacement
from keepstep.core.state.incident import EXCEPTION, MAX_TRACEBACK_CHARS, SCRIPT_ERROR, TRACEBACK
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import PendingExit
from keepstep.core.text import error_line

GATHER_S = 3.0  # how long the other ranks have, after each exception, to raise one too
MAX_RETRIES = 5
BUDGET_PERIOD_S = 3600.0
RAN_TWICE = (
    "this code ran twice, because the worker replaces one that was lost since the last optimizer.step(). "
    "The error may come from an effect of the first run"
)


def exception_raised(state: JobState, event: ExceptionRaised, now_s: float) -> None:
    """Note the exception. `advance_retries` answers the worker."""
    retries = state.exception_retries
    if not state.is_member(event.worker) or is_warming_up(state, event.worker):
        state.actions.append(RefuseRetry(worker=event.worker))
        return
    worker = state.members.workers[event.worker]
    worker.step = max(worker.step, event.step)
    advance_published(state, event.worker, event.published)
    if event.storage_error and _replace_after_storage_error(state, event, now_s):
        return
    if not retries.pending:
        retries.first_raised_s = now_s
    retries.pending[event.worker] = event
    retries.decide_s = now_s + GATHER_S


def _replace_after_storage_error(state: JobState, error: ExceptionRaised, now_s: float) -> bool:
    """Return True after replacing a worker whose error needs no comparison with those of the other ranks."""
    worker = state.members.workers[error.worker]
    if not worker.active or not _is_training(state) or not can_restore(state, {error.worker}):
        return False
    if _is_rolling_back(state):
        return False
    if state.incident is not None:
        # A warm-up can succeed during an outage, because it reads other files than the step, or stored copies.
        retry_replacement(state, worker, error.storage_error, now_s)
        return True
    if error.hardware:
        failure = ScriptFailed(
            worker=error.worker, summary=error.storage_error, traceback=error.traceback, hardware=True
        )
        script_failed(state, failure, now_s)
    return error.hardware


def _is_rolling_back(state: JobState) -> bool:
    """Return whether all ranks have been restarted, and have yet to commit a step."""
    return state.incident is not None and state.incident.resolution == "rollback"


def _is_training(state: JobState) -> bool:
    return state.progress.setup_over and not (
        state.phase.is_past_training or state.checkpoints.last or state.recovery.announced_exits
    )


def advance_retries(state: JobState, now_s: float) -> None:
    """Answer the waiting workers, if that is due. Call before anything can start a generation that includes them."""
    retries = state.exception_retries
    if not retries.pending:
        return
    last = state.checkpoints.last
    if last is not None and (last.emergency_save is not None or last.is_repeat):
        retries.decide_s = None  # the save may need their state
        return
    is_training = _is_training(state)
    is_complete = len(retries.pending) >= state.config.world_size
    is_urgent = bool(state.incident or state.recovery.failure_report or state.gone())
    if is_training and not (is_complete or is_urgent) and now_s < (retries.decide_s or now_s):
        return
    errors = [
        error
        for number, error in retries.pending.items()
        if state.is_member(number) and state.members.workers[number].active
    ]
    retries.decide_s = None
    if errors and is_training:
        _decide(state, errors, now_s)
        if state.checkpoints.last is not None:
            return
    retries.pending = {}
    state.actions.extend(
        RefuseRetry(worker=error.worker) for error in errors if state.members.workers[error.worker].active
    )


def _decide(state: JobState, errors: Sequence[ExceptionRaised], now_s: float) -> None:
    """Kill the workers for a retry, or begin a save. Otherwise they are left to fail."""
    workers = [error.worker for error in errors]
    has_snapshots = not why_unrecoverable(state, workers)
    needs_all_ranks = (
        len(workers) >= state.config.world_size
        or _is_rolling_back(state)
        or not can_restore(state, set(workers))
    )
    is_outage = all(error.storage_error for error in errors)
    if is_outage and needs_all_ranks and has_snapshots and restart_after_outage(state, errors[0], now_s):
        return
    if _are_from_repetition(state, errors):
        has_recurred = any(_was_retried(state, error) for error in errors)
        if has_recurred or not _may_retry(state, errors, now_s):
            _fail_recovery(state, errors, now_s)
        else:
            _retry(state, errors, now_s)
    elif (ending := _ending_of_failed_retry(state, errors, now_s)) is not None:
        if not (has_snapshots and save_before_ending(state, ending, now_s)):
            state.lifecycle.begin_ending(ending)
    elif _may_retry(state, errors, now_s):
        _retry(state, errors, now_s)
    elif has_snapshots and not any(error.hardware for error in errors):  # those exit as lost workers
        first = errors[0]
        ending = _ending_for(state, first, state.name(first.worker), first.worker, now_s)
        if save_before_ending(state, ending, now_s):
            state.log(
                f"{state.name(first.worker)}: {error_line(first.summary)}\n{first.traceback}".rstrip(),
                "error",
            )


def _are_from_repetition(state: JobState, errors: Sequence[ExceptionRaised]) -> bool:
    """Return whether only replacements have raised, in code that ran without an exception until a failure.

    The cause may then be an effect of that first run, such as a row that exists already.
    """
    incident = state.incident
    if incident is None or all(victim.cause == EXCEPTION for victim in incident.victims):
        return False
    if not state.transparent:
        return False
    # After a rollback, the incident is still open while new ranks start.
    started = next(generation for generation in reversed(state.generations) if generation.fresh)
    repeating = set(incident.replacements.values()) - state.progress.resumed - set(started.ranks)
    return all(error.worker in repeating for error in errors)


def _was_retried(state: JobState, error: ExceptionRaised) -> bool:
    earlier = state.exception_retries.retried.get(state.member_ranks[error.worker])
    return earlier is not None and earlier.step == error.step


def _fail_recovery(state: JobState, errors: Sequence[ExceptionRaised], now_s: float) -> None:
    """Fall back as for any rank that cannot be restored. If the error is the script's own, it recurs then."""
    for error in errors:
        state.log(
            f"{state.name(error.worker)}: {error_line(error.summary)}\n{error.traceback}".rstrip(), "error"
        )
        _note_repetition(state, error)
        reason = f"it raised an exception while it repeated step {error.step} ({error_line(error.summary)})"
        failure = RestoreFailed(
            worker=error.worker,
            rank=state.member_ranks[error.worker],
            reason=reason,
            fault=RecoveryFault.REPEATED_STEP,
        )
        restore_failed(state, failure, now_s)


def _note_repetition(state: JobState, error: ExceptionRaised) -> None:
    state.log(f"{state.name(error.worker)}: {error_line(error.summary)}: {RAN_TWICE}", "warning")


def _ending_of_failed_retry(
    state: JobState, errors: Sequence[ExceptionRaised], now_s: float
) -> PendingExit | None:
    """Return the job's exit if a retried exception has recurred, or if all other ranks have followed it."""
    steps = {error.step for error in errors}
    earlier = {rank: error for rank, error in state.exception_retries.retried.items() if error.step in steps}
    ranks = {state.member_ranks[error.worker] for error in errors}
    recurred = ranks & earlier.keys()
    if not earlier or not (recurred or len(ranks | earlier.keys()) == state.config.world_size):
        return None
    rank = min(recurred or earlier)
    original = earlier[rank]
    name = f"rank {rank}: worker {original.worker}"
    state.log(f"the retry has failed. The first error was in {name}\n{original.traceback}".rstrip(), "error")
    # An error of the same type was raised in the first run too, so that run cannot be its cause.
    repeated = next((error for error in errors if state.member_ranks[error.worker] == rank), original)
    if state.transparent and repeated.summary.partition(":")[0] != original.summary.partition(":")[0]:
        _note_repetition(state, repeated)
    if state.incident is not None and all(victim.cause == EXCEPTION for victim in state.incident.victims):
        state.incident.evidence[SCRIPT_ERROR] = True
    return _ending_for(state, original, name, errors[0].worker, now_s)


def _ending_for(state: JobState, error: ExceptionRaised, name: str, awaits: int, now_s: float) -> PendingExit:
    return PendingExit(
        exit_code=error.exit_code,
        reason=f"the script failed in {name} at step {error.step}: {error_line(error.summary)}",
        until_s=now_s + state.config.exit_wait_s,
        awaits=awaits,
        keeps_exit_code=True,
        by="script",
    )


def _may_retry(state: JobState, errors: Sequence[ExceptionRaised], now_s: float) -> bool:
    workers = {error.worker for error in errors}
    if len(workers) >= state.config.world_size:
        return False
    if not can_restore(state, workers):
        why = "the rank could not be restored"
    elif not can_replace(state, len(workers), now_s):
        why = (
            f"there is no spare, and the restart limit is reached (max restarts {state.config.max_restarts})"
        )
    elif (used_up := why_retries_are_used_up(state, now_s)) and not _is_retrying(state):
        why = used_up
    else:
        return True
    state.log(f"the exception in {state.name(errors[0].worker)} is not retried: {why}", "warning")
    return False


def why_retries_are_used_up(state: JobState, now_s: float) -> str | None:
    """Return why the budget, which exceptions and NaN gradients share, allows no further retry, or None."""
    retries = state.exception_retries
    retries.times_s = [time_s for time_s in retries.times_s if now_s - time_s < BUDGET_PERIOD_S]
    if len(retries.times_s) < MAX_RETRIES:
        return None
    return f"there were {MAX_RETRIES} retries within {BUDGET_PERIOD_S / 60:.0f} minutes"


def charge_retry(state: JobState, now_s: float) -> None:
    """Count a retry against the budget, also for later controllers."""
    state.exception_retries.times_s.append(now_s)
    state.persist("note", {"about": "retry", "at_s": now_s})


def _is_retrying(state: JobState) -> bool:
    """Return whether the open incident has been charged. One fault may reach a node's ranks one after another."""
    return state.incident is not None and TRACEBACK in state.incident.evidence


def _retry(state: JobState, errors: Sequence[ExceptionRaised], now_s: float) -> None:
    retries = state.exception_retries
    if not _is_retrying(state):
        charge_retry(state, now_s)
    free_spares = len(state.reserves()) - len(state.gone())
    for position, error in enumerate(errors):
        worker = state.members.workers[error.worker]
        retries.retried[state.member_ranks[error.worker]] = error
        first_line = error_line(error.summary)
        member_lost(
            state, worker, EXCEPTION, f"raised an exception ({first_line})", now_s, retries.first_raised_s
        )
        # A start in place is free, so all of --max-restarts is left if the exception recurs.
        if position >= free_spares:
            reserve_own_slot(state, worker, now_s)
        state.kill(error.worker, error.summary)
    first = errors[0]
    assert state.incident is not None
    state.incident.evidence.setdefault(TRACEBACK, first.traceback[-MAX_TRACEBACK_CHARS:])
    state.recovery.last_exit_code = first.exit_code
    state.log(f"a replacement retries step {first.step} once, after\n{first.traceback}".rstrip(), "warning")
