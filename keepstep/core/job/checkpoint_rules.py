"""The entry points of the checkpoint rules: events, deadlines, the status and the restore from a ledger."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from keepstep.core import events
from keepstep.core.job import resizing, resuming
from keepstep.core.job.checkpointing import (
    directory,
    last_save,
    memory_save,
    own_checkpoints,
    saving,
    signals,
)
from keepstep.core.job.checkpointing.interval import interval_s
from keepstep.core.job.ending import early_exit
from keepstep.core.job.startup import discard_ranks
from keepstep.core.state.checkpoints import EarlyExit, ResumeChoice
from keepstep.core.state.incident import RECOVERY_FAILED
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.exit_codes import EXIT_RECOVERY_FAILED, EXIT_USAGE


def handle_checkpoint_event(state: JobState, event: events.CheckpointEvent, now_s: float) -> None:
    """Apply a worker's or an agent's report."""
    if state.config.checkpoints is None:
        return
    match event:
        case events.CheckpointStarted():
            _save_started(state, event, now_s)
        case events.CheckpointWritten():
            saving.part_written(state, event, now_s)
        case events.CheckpointCommitted():
            saving.save_committed(state, event, now_s)
        case events.CheckpointOffered():
            last_save.step_offered(state, event, now_s)
        case events.MemoryOffered() | events.MemorySaved():
            memory_save.memory_reported(state, event, now_s)
        case events.CheckpointsFound():
            resuming.checkpoints_found(state, event, now_s)
        case events.CheckpointRestored():
            resuming.checkpoint_restored(state, event, now_s)
        case events.CheckpointRejected():
            _checkpoint_rejected(state, event, now_s)
        case events.OwnCheckpointChecked():
            if reason := own_checkpoints.own_checkpoint_checked(state, event, now_s):
                discard_ranks(state, reason)
        case events.SignalDeferred():
            signals.signal_deferred(state, event, now_s)
        case events.NodeSignalled():
            signals.node_signalled(state, event, now_s)


def _save_started(state: JobState, event: events.CheckpointStarted, now_s: float) -> None:
    checkpoints = state.checkpoints
    if not state.is_member(event.worker):
        return
    current = directory.settings(state).name(event.step, saving.running_generation(state))
    stops = event.stop and event.name == current
    if event.grows and (checkpoints.last is None or not stops or event.name == state.resize.released):
        saving.save_started(state, replace(event, stop=False), now_s)
        if stops:
            resizing.growth_save_started(state, event)
        return
    if stops:  # also if an earlier controller asked for it: the ranks are waiting
        last_save.stop_requested(state, events.StopRequested(signal=checkpoints.signal), now_s)
    saving.save_started(state, event, now_s)
    save, last = checkpoints.saves.get(event.name), checkpoints.last
    if stops and last is not None and last.emergency_save is None and (save is None or save.error):
        committed = checkpoints.closed.get(event.name)  # other ranks' reports came first
        last.outcome = saving.saved_outcome(state, event.step) if committed else saving.unsaved_outcome(state)


def _checkpoint_rejected(state: JobState, event: events.CheckpointRejected, now_s: float) -> None:
    newest = state.newest
    if (
        newest is None
        or not state.is_member(event.worker)
        or event.name != newest.checkpoint
        or state.lifecycle.stopping
    ):
        return
    if state.checkpoints.early_exit is not None:
        own_checkpoints.end_as_asked(state, state.checkpoints.early_exit, now_s)
        return
    # After a failed recovery, the job has chosen this checkpoint itself, and an older one may work.
    is_fallback = state.incident is not None and RECOVERY_FAILED in state.incident.evidence
    has_older = len(state.checkpoints.found or ()) > 1
    if not event.damaged and not (is_fallback and has_older):
        reason = f"cannot resume from {event.name}: {event.reason.rstrip('.')}"
        hint = (
            "" if "--checkpoint-dir" in reason or state.is_trying_size else f". {resuming.ANOTHER_DIRECTORY}"
        )
        if is_fallback:
            state.end_or_resize(EXIT_RECOVERY_FAILED, reason, now_s)
        else:
            state.end_or_resize(EXIT_USAGE, reason + hint, now_s, by="usage")
        return
    resuming.reject(state, event.name, f"rank {state.rank_of(event.worker)}: {event.reason}")
    discard_ranks(state, f"checkpoint {event.name} {'is damaged' if event.damaged else 'cannot be resumed'}")


def advance_checkpoints(state: JobState, now_s: float) -> None:
    """Queue the checkpoint actions that are due."""
    if state.config.checkpoints is None or state.phase is JobPhase.OVER:
        return
    directory.directory_node(state)
    saving.advance_saves(state, now_s)
    directory.record_progress(state, now_s)
    signals.expire_signals(state, now_s)
    if state.checkpoints.last is not None:
        last_save.advance_last_save(state, now_s)


def checkpoint_deadlines(state: JobState) -> list[float | None]:
    """Return when `advance_checkpoints` must run."""
    if state.config.checkpoints is None:
        return []
    return [
        *saving.save_deadlines(state),
        *resuming.search_deadlines(state),
        *last_save.last_save_deadlines(state),
        *signals.signal_deadlines(state),
        directory.progress_deadline_s(state),
    ]


def checkpoint_status(state: JobState) -> dict[str, Any] | None:
    """Return the status as JSON data, or None if the job saves no checkpoints."""
    spec, checkpoints = state.config.checkpoints, state.checkpoints
    if spec is None:
        return None
    return {
        **checkpoints.totals.body(spec.directory),
        "interval_s": interval_s(spec, checkpoints) or None,
        "interval_steps": spec.every_steps or None,
        "saving": max((save.step for save in checkpoints.saves.values() if not save.error), default=None),
        "obstacle": checkpoints.obstacle or "",
    }


def restore_checkpoint_note(state: JobState, note: Mapping[str, Any]) -> None:
    """Replay one of an earlier controller's notes."""
    checkpoints, name = state.checkpoints, str(note.get("name", ""))
    checkpoints.totals.add(note)
    match note.get("event"):
        case "saved" | "failed" as event:
            checkpoints.close(name, committed=event == "saved")
            if event == "saved":
                checkpoints.trained_s, checkpoints.losses = float(note["trained_s"]), int(note["losses"])
        case "abandoned":
            checkpoints.rejected.clear()
        case "resumed" | "rolled_back" | "reloaded":
            checkpoints.loading, checkpoints.started = None, True
            checkpoints.choice = None
            checkpoints.early_exit = None
        case "left_early":
            left = EarlyExit(
                exit_code=note["exit_code"], reason=note["reason"], by=note["by"], step=note["step"]
            )
            early_exit.postpone_exit(state, left)
        case "chosen":
            checkpoints.choice = ResumeChoice(name=name, own_path=note["own_path"], step=int(note["step"]))
            checkpoints.loading = set()
            state.lifecycle.restart()
        case "rejected":
            checkpoints.rejected[name] = str(note["reason"])
            if state.newest is not None and state.newest.checkpoint == name and checkpoints.loading:
                state.lifecycle.restart()
                checkpoints.loading = set()
