"""Repeat warm-ups that fail on storage, with growing pauses, until the setup's timeout.

Such a failure says nothing about the worker, its slot or the script. So the worker is killed without being counted,
and no start is charged to the restart budget during the outage. A new controller begins the timeout again.
"""

from __future__ import annotations

from collections.abc import Sequence

from keepstep.core.causes import EndCause
from keepstep.core.events import ExceptionRaised, StorageFailed
from keepstep.core.job.checkpointing.last_save import give_up, save_first
from keepstep.core.job.protection.copies import has_state
from keepstep.core.job.restarts_in_place import assign_successor, reserve_own_slot
from keepstep.core.job.startup import discard_ranks, restart_all_ranks
from keepstep.core.job.waiting import wait_for
from keepstep.core.state.attempts import StorageOutage
from keepstep.core.state.checkpoints import LastSave
from keepstep.core.state.incident import EXCEPTION
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker
from keepstep.core.text import error_line
from keepstep.exit_codes import EXIT_TEMPFAIL

MIN_PAUSE_S = 2.0
MAX_PAUSE_S = 60.0
LATE_PAUSE_S = 600.0  # for spares after the timeout: a job that still trains should get them back


def storage_failed(state: JobState, event: StorageFailed, now_s: float) -> None:
    """Arrange another attempt. In a first start there is none, and the worker's exit is handled as usual."""
    worker = state.members.workers.get(event.worker)
    if worker is None or not worker.active or state.phase.is_past_training or state.lifecycle.restarting:
        return
    if not state.is_member(worker.number):
        _retry_spare(state, worker, event.summary, now_s)
    elif state.transparent and worker.number in (state.checkpoints.loading or ()):
        _retry_resume(state, worker, event.summary, now_s)
    elif state.progress.setup_over and not has_state(state, worker.number):
        retry_replacement(state, worker, event.summary, now_s)


def retry_replacement(state: JobState, worker: Worker, summary: str, now_s: float) -> None:
    """Kill a member whose state exists elsewhere. Its successor starts after a pause."""
    _record_failure(state, worker, summary, now_s, blocks_training=True)
    reserve_own_slot(state, worker, now_s)
    state.kill(worker.number, summary)


def restart_after_outage(state: JobState, error: ExceptionRaised, now_s: float) -> bool:
    """Save, and resume after a pause, because the last holders of a shard have failed. Returns False if it cannot."""
    if not state.transparent or state.config.checkpoints is None or state.verification.why_unrestorable():
        return False
    worker = state.members.workers[error.worker]
    outage = _record_failure(state, worker, error.storage_error, now_s, blocks_training=True)
    outage.restarts_all = True
    reason = f"{state.name(worker.number)} failed on storage ({outage.error}), and cannot be replaced alone"
    state.open_incident(EXCEPTION, reason, now_s, None, None)
    state.recovery.script_failed(error.exit_code)
    if outage.has_timed_out:
        give_up(state, EXIT_TEMPFAIL, _describe_timeout(state, outage), now_s, cause=EndCause.STORAGE_FAILED)
    elif not save_first(state, LastSave(exit_code=error.exit_code, reason=reason, rolls_back=True), now_s):
        restart_all_ranks(state, "rollback", reason, now_s, counted=not state.has_checkpoint)
    return True


def _retry_spare(state: JobState, worker: Worker, summary: str, now_s: float) -> None:
    outage = _record_failure(state, worker, summary, now_s, blocks_training=bool(state.gone()))
    state.kill(worker.number, summary)
    state.spare_pool.schedule_refill(outage.retry_at_s)
    for number in state.gone():
        if state.recovery.in_place.get(number) == worker.number:
            reserve_own_slot(state, state.members.workers[number], now_s)


def _retry_resume(state: JobState, worker: Worker, summary: str, now_s: float) -> None:
    outage = _record_failure(state, worker, summary, now_s, blocks_training=True)
    if outage.has_timed_out:
        reason = f"cannot resume: {_describe_timeout(state, outage)}"
        state.end(EXIT_TEMPFAIL, reason, now_s, cause=EndCause.STORAGE_FAILED)
    else:
        # A new listing during the outage might find no checkpoint, and the job would start from step 0.
        discard_ranks(state, "a warm-up has failed on storage", keeps_candidates=True)


def _record_failure(
    state: JobState, worker: Worker, summary: str, now_s: float, *, blocks_training: bool
) -> StorageOutage:
    """Log the failure, and set the time of the next attempt."""
    outage = state.outage
    # The ranks get the whole timeout, however long spares have been failing.
    if outage is None or (blocks_training and not outage.blocks_training):
        outage = state.outage = StorageOutage(
            since_s=now_s, until_s=now_s + state.config.setup_timeout_s, blocks_training=blocks_training
        )
    outage.workers.add(worker.number)
    outage.nodes.add(worker.node)
    if now_s >= outage.retry_at_s:  # the other workers of the same attempt share its pause
        outage.error = f"{error_line(summary)}, on {worker.node}"
        outage.has_timed_out = now_s >= outage.until_s
        pause_s = min(max((now_s - outage.since_s) / 2, MIN_PAUSE_S), MAX_PAUSE_S, outage.until_s - now_s)
        outage.retry_at_s = now_s + (LATE_PAUSE_S if outage.has_timed_out else pause_s)
        text = f"{state.name(worker.number)} failed on storage ({outage.error})"
        if not (outage.has_timed_out and outage.blocks_training):
            text += f": trying again in {outage.retry_at_s - now_s:.0f} s"
        state.log(text, "warning")
    return outage


def why_outage_is_fatal(state: JobState) -> str | None:
    """Return why a recovery no longer waits for storage, or None."""
    outage = state.outage
    if outage is None or not (outage.blocks_training and outage.has_timed_out):
        return None
    return _describe_timeout(state, outage)


def _describe_timeout(state: JobState, outage: StorageOutage) -> str:
    limit = f"{state.config.setup_timeout_s:.0f} s (--timeouts setup=DURATION)"
    return f"storage still fails after {limit}: {outage.error}"


def pause_for_storage(state: JobState, now_s: float) -> bool:
    """Return whether vacant ranks must wait for their next attempt, and log that wait."""
    outage = state.outage
    if outage is None or not outage.blocks_training or now_s >= outage.retry_at_s:
        return False
    wait_for(state, outage.awaited, now_s, times_out=False, skip_first_log=True)
    return True


def try_other_nodes(state: JobState, vacant: Sequence[int]) -> None:
    """Give ranks a successor on another node, while so few have failed that the fault may be their own."""
    outage = state.outage
    if outage is None or len(outage.nodes) >= state.config.start_failure_limit:
        return
    assert state.newest is not None
    in_place = state.recovery.in_place
    unplaced = [
        state.members.workers[number]
        for number in map(state.newest.ranks.__getitem__, vacant)
        if number in in_place and in_place[number] is None
    ]
    reserved_slots = {(worker.node, worker.slot) for worker in unplaced} | state.fill.by_slot.keys()
    for worker in unplaced:
        if worker.node not in outage.nodes:
            continue
        slots = (
            (node, slot)
            for node, slot in state.free_slots()
            if node not in outage.nodes and (node, slot) not in reserved_slots
        )
        spares = (
            spare
            for spare in state.spares()
            if spare.node not in outage.nodes and spare.number not in in_place.values()
        )
        if (place := next(slots, None)) is not None:
            assign_successor(state, worker, state.start_worker(*place, f"storage fails on {worker.node}"))
        elif (spare := next(spares, None)) is not None:
            assign_successor(state, worker, spare.number)


def close_outage_if_over(state: JobState) -> None:
    """Forget an outage once nothing waits for storage."""
    outage = state.outage
    if outage is None or state.incident is not None or not state.progress.setup_over:
        return
    if outage.blocks_training or not (state.moves.by_rank or _spares_are_pending(state)):
        state.outage = None


def _spares_are_pending(state: JobState) -> bool:
    if state.spare_pool.refill_at_s is not None or state.members.starting():
        return True
    become_hot = not state.transparent and not state.spare_pool.stays_warm
    return become_hot and any(spare.readiness == "warm" for spare in state.spares())


def outage_deadline_s(state: JobState, now_s: float) -> float | None:
    """Return when the current pause ends."""
    outage = state.outage
    return outage.retry_at_s if outage is not None and outage.retry_at_s > now_s else None
