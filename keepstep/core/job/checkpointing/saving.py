"""Request saves, collect the ranks' parts, and have an agent commit them. A failure never stops training."""

from __future__ import annotations

from collections.abc import Sequence

from keepstep.core.actions import CommitCheckpoint, DiscardCheckpoint, SaveCheckpoint
from keepstep.core.causes import RecoveryFault
from keepstep.core.events import CheckpointCommitted, CheckpointStarted, CheckpointWritten
from keepstep.core.failure_reports import LOOP, SCRIPT
from keepstep.core.job.checkpointing.directory import REPEAT_S, directory_node, settings
from keepstep.core.job.checkpointing.interval import interval_s, retry_s
from keepstep.core.job.launch.first_start import runs_unprotected
from keepstep.core.job.protection.self_checks import why_check_fails, why_no_mode
from keepstep.core.launch import MODEL_AWARE
from keepstep.core.origin import resume_clause
from keepstep.core.state.checkpoints import LastSaveOutcome, Save, SaveRequest
from keepstep.core.state.job_state import JobState
from keepstep.core.state.protection.rehearsal import RehearsalStage
from keepstep.core.text import size

REQUEST_REPEAT_S = 1.0
REPLICAS_DIFFER = "replicas differ, so a new checkpoint could replace a good one with corrupted state"


def why_cannot_save(state: JobState) -> str | None:
    """Return why no checkpoint can be saved, or None."""
    if state.protection.divergence:
        return REPLICAS_DIFFER
    if state.members.launch.notice_at_s is None and runs_unprotected(state):
        return why_no_mode(state)
    if why := state.members.launch.obstacle or why_check_fails(state, LOOP):
        return why
    return why_check_fails(state, SCRIPT) if state.transparent else None


def running_generation(state: JobState) -> int:
    """Return the number of the generation in which the ranks train. Before a planned switch it is not the newest."""
    assert state.newest is not None
    return state.newest.number - state.moves.pending


# ---- requests -----------------------------------------------------------------------------------


def advance_saves(state: JobState, now_s: float) -> None:
    """Check the open saves, and request the next one when it is due."""
    checkpoints, spec = state.checkpoints, settings(state)
    for save in list(checkpoints.saves.values()):
        _advance_save(state, save, now_s)
    if (why := why_cannot_save(state)) != checkpoints.obstacle:
        checkpoints.obstacle = why
        if why:
            state.log(f"no checkpoints are saved: {why}", "error")
    if (checkpoints.last or state.resize.save) and not state.lifecycle.finishing:
        return  # these saves make their own requests
    if not _may_request(state):
        checkpoints.request = None
        return
    if checkpoints.next_s is None:  # a restarted controller does not know when the last save was
        checkpoints.next_s = now_s + min(interval_s(spec, checkpoints), REPEAT_S)
    if checkpoints.request is not None or now_s >= checkpoints.next_s:
        request_save(state, now_s, multiple_of=1 if checkpoints.urgent else spec.every_steps or 1)


def _may_request(state: JobState) -> bool:
    checkpoints, newest = state.checkpoints, state.newest
    if newest is None or checkpoints.loading is not None or checkpoints.obstacle:
        return False
    if (
        state.lifecycle.finishing
        or state.lifecycle.pending_exit
        or state.incident
        or state.moves.pending
        or state.node_health.absent
        or (state.rehearsal is not None and state.rehearsal.stage is RehearsalStage.WAITING)
    ):
        return False
    # A save from before a recovery may never complete, because some ranks can have missed its barrier.
    return not any(save.generation == newest.number for save in checkpoints.saves.values())


def request_save(
    state: JobState, now_s: float, *, multiple_of: int = 1, stop: bool = False, grows: bool = False
) -> None:
    """Ask rank 0 to signal a save, and repeat that until it has."""
    checkpoints, newest = state.checkpoints, state.newest
    assert newest is not None
    request, wanted = checkpoints.request, (newest.number, multiple_of, stop)
    if request is None or (request.generation, request.multiple_of, request.stop) != wanted:
        serial = checkpoints.new_serial(now_s)
        request = SaveRequest(serial=serial, generation=newest.number, multiple_of=multiple_of, stop=stop)
        checkpoints.request = request
    if now_s >= request.repeat_s:
        request.repeat_s = now_s + REQUEST_REPEAT_S
        state.actions.append(
            SaveCheckpoint(
                worker=newest.ranks[0], serial=request.serial, multiple_of=multiple_of, stop=stop, grows=grows
            )
        )


def save_deadlines(state: JobState) -> list[float | None]:
    """Return when a save is due, a message is repeated, or a save times out."""
    checkpoints = state.checkpoints
    deadlines: list[float | None] = []
    for save in checkpoints.saves.values():
        deadlines += [save.until_s, save.repeat_s if save.committer else None]
    if checkpoints.request is not None:
        deadlines.append(checkpoints.request.repeat_s)
    elif checkpoints.last is None and state.resize.save is None and _may_request(state):
        deadlines.append(checkpoints.next_s or 0.0)
    return deadlines


# ---- reports ------------------------------------------------------------------------------------


def open_save(
    state: JobState, name: str, step: int, trigger: str, generation: int, writers: Sequence[int], now_s: float
) -> Save:
    """Begin to track a save."""
    checkpoints, spec = state.checkpoints, settings(state)
    save = checkpoints.saves[name] = Save(
        name=name,
        step=step,
        trigger=trigger,
        generation=generation,
        writers=writers,
        started_s=now_s,
        until_s=now_s + spec.timeout_s,
    )
    checkpoints.next_s, checkpoints.urgent = now_s + interval_s(spec, checkpoints), False
    if checkpoints.request is not None and not checkpoints.request.stop:
        checkpoints.request = None
    return save


def _save_of(state: JobState, event: CheckpointStarted | CheckpointWritten, now_s: float) -> Save | None:
    """Return the save that a report is about. Reports from different nodes arrive in any order."""
    checkpoints = state.checkpoints
    if event.name in checkpoints.closed or not state.is_member(event.worker):
        return None
    if event.name in checkpoints.saves:
        return checkpoints.saves[event.name]
    assert state.newest is not None
    # The first report can arrive after a newer generation has started.
    spec, generations = settings(state), reversed(state.generations)
    origin = next((g for g in generations if spec.name(event.step, g.number) == event.name), state.newest)
    return open_save(state, event.name, event.step, "interval", origin.number, origin.ranks, now_s)


def save_started(state: JobState, event: CheckpointStarted, now_s: float) -> None:
    save = _save_of(state, event, now_s)
    if event.stop:
        state.checkpoints.request = None  # also if the save has already failed: the rank ignores a repeat
        if save is not None:
            save.trigger = "stop"


def part_written(state: JobState, event: CheckpointWritten, now_s: float) -> None:
    if state.checkpoints.closed.get(event.name) is False:
        _discard(state, event.name)  # again, because this rank was still writing
    save = _save_of(state, event, now_s)
    if save is None or event.rank in save.reported:
        return
    save.reported.add(event.rank)
    save.bytes, save.stall_s = save.bytes + event.bytes, max(save.stall_s, event.stall_s)
    save.started_s = min(save.started_s, now_s - event.seconds)
    if event.error:
        fail(state, save, f"rank {event.rank}: {event.error}", now_s)
    elif save.lineage not in (None, event.lineage) or save.step != event.step:
        fail(state, save, f"rank {event.rank} holds other updates than the rest", now_s)
    else:
        save.lineage = event.lineage


def save_committed(state: JobState, event: CheckpointCommitted, now_s: float) -> None:
    checkpoints = state.checkpoints
    save = checkpoints.saves.get(event.name)
    if save is None or not save.committer:
        return
    if event.error:
        fail(state, save, event.error, now_s)
        return
    seconds = now_s - save.started_s
    facts = {"trigger": save.trigger, "bytes": save.bytes, "seconds": seconds, "stall_s": save.stall_s}
    if event.has_nan:
        facts["has_nan"] = True
    history = {"trained_s": checkpoints.trained_s, "losses": checkpoints.losses}  # for a restarted controller
    state.note_checkpoint("saved", name=save.name, step=save.step, **facts, **history)
    checkpoints.close(save.name, committed=True)
    checkpoints.failures_in_a_row = 0
    checkpoints.next_s = save.started_s + interval_s(settings(state), checkpoints)
    pause = f", training paused for {save.stall_s:.3f} s" if save.trigger == "interval" else ""
    nan = " with NaN weights" if event.has_nan else ""
    state.log(f"saved step {save.step}{nan} in {save.name}: {size(save.bytes)} in {seconds:.1f} s{pause}")
    if checkpoints.last is not None and save.is_last:
        checkpoints.last.outcome = saved_outcome(state, save.step)


def saved_outcome(state: JobState, step: int) -> LastSaveOutcome:
    """Describe a successful last save."""
    last = state.checkpoints.last
    if (state.checkpoints.totals.newest or {}).get("has_nan"):
        text = f"step {step} is saved with NaN weights, so a resume prefers an earlier checkpoint without any"
    elif last is not None and last.may_not_resume:
        text = f"step {step} is saved, but a resume may fail in the same way, so its steps may be lost"
    elif state.verification.why_unrestorable():
        text = f"step {step} is saved, but a resume may fail, because a drill could not restore the script's state"
    else:
        follows_error = last is not None and last.ending is not None
        text = f"step {step} is saved{resume_clause(state.config.origin, follows_error=follows_error)}"
    return LastSaveOutcome(is_saved=True, text=text)


# ---- open saves ---------------------------------------------------------------------------------


def _advance_save(state: JobState, save: Save, now_s: float) -> None:
    complete = len(save.reported) == len(save.writers)
    if RecoveryFault.LOST_STATE in state.recovery.faults and save.is_last and not save.committer:
        # A survivor may report that only after another failure has begun the save.
        fail(state, save, "its state is known to be wrong", now_s)
        abandon(state, save)
    elif now_s >= save.until_s:
        limit = f"--checkpoint-timeout ({settings(state).timeout_s:g} s)"
        fail(state, save, f"it did not finish within {limit}", now_s)
        abandon(state, save)
    elif complete and save.error:
        abandon(state, save)
    elif complete and state.protection.divergence and not save.committer:
        # Found after the save was requested.
        fail(state, save, REPLICAS_DIFFER, now_s)
        abandon(state, save)
    elif complete:
        _commit(state, save, now_s)
    elif save.members_version != state.members.version and not save.is_from_memory:
        save.members_version, workers = state.members.version, state.members.workers
        missing = (rank for rank in range(len(save.writers)) if rank not in save.reported)
        lost = next((rank for rank in missing if not workers[save.writers[rank]].active), None)
        if lost is not None:
            reason = f"worker {save.writers[lost]} exited before it had written rank {lost}"
            fail(state, save, reason, now_s, decisive=save.trigger == "rescue")
            abandon(state, save)


def _commit(state: JobState, save: Save, now_s: float) -> None:
    if save.committer and now_s < save.repeat_s:
        return
    save.repeat_s = now_s + REPEAT_S
    if not (node := directory_node(state)):
        return
    for older in list(state.checkpoints.saves.values()):
        if older.step < save.step and not older.committer:  # it would be taken for the newest
            fail(state, older, "a later checkpoint was complete first", now_s, decisive=False)
            abandon(state, older)
    assert save.lineage is not None
    save.committer, mode = node, state.members.launch.mode or MODEL_AWARE
    state.actions.append(
        CommitCheckpoint(
            node=node,
            name=save.name,
            step=save.step,
            lineage=save.lineage,
            mode=mode,
            world_size=len(save.writers),
        )
    )


def fail(state: JobState, save: Save, reason: str, now_s: float, *, decisive: bool = True) -> None:
    """Report a failed save once, and schedule the next. If it is not `decisive`, a last save is tried again."""
    if save.error:
        return
    checkpoints = state.checkpoints
    save.error = reason
    checkpoints.failures_in_a_row += 1
    delay_s = retry_s(settings(state), checkpoints)
    checkpoints.next_s = now_s + delay_s
    state.note_checkpoint("failed", name=save.name, step=save.step, trigger=save.trigger, reason=reason)
    continues = checkpoints.last is None and not (
        state.lifecycle.finishing or state.lifecycle.stopping or state.lifecycle.restarting
    )
    retry = f"in {delay_s:.0f} s" if delay_s >= 1 else "soon"
    then = f". Training continues, and the save is retried {retry}" if continues else ""
    state.log(f"cannot save step {save.step}: {reason.rstrip('.')}{then}", "error")
    if checkpoints.last is not None and save.is_last and decisive:
        checkpoints.last.outcome = unsaved_outcome(state)


def unsaved_outcome(state: JobState) -> LastSaveOutcome:
    """Describe a failed last save."""
    newest = state.checkpoints.totals.newest
    older = (
        "there is no checkpoint" if newest is None else f"the newest checkpoint is of step {newest['step']}"
    )
    return LastSaveOutcome(is_saved=False, text=f"the last step could not be saved, and {older}")


def abandon(state: JobState, save: Save) -> None:
    """Stop waiting for a failed save, and delete its files."""
    state.checkpoints.close(save.name, committed=False)
    _discard(state, save.name)


def _discard(state: JobState, name: str) -> None:
    if node := directory_node(state):
        state.actions.append(DiscardCheckpoint(node=node, name=name))


def is_committing(state: JobState) -> bool:
    """Return whether an agent is writing a manifest, which the job's end should wait for."""
    return any(save.committer for save in state.checkpoints.saves.values())
