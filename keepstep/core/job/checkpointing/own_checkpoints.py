"""Choose between a snapshot and the checkpoint that an unmodified script has saved by itself.

The ranks that resume a snapshot first run the script's setup in the sandbox, and each reports whether it loads a
recent checkpoint of the script. If that has affected no rank, they go on to restore the snapshot. Otherwise all start
again: without a snapshot, as under torchrun, or with the same one and without this check.

Nothing is marked in the directory. Until a later snapshot is saved, each start makes the choice again.
"""

from __future__ import annotations

from keepstep.core.checkpoints.types import StoredCheckpoint, TrainingProgress
from keepstep.core.events import OwnCheckpointChecked
from keepstep.core.job.checkpointing.directory import settings
from keepstep.core.state.checkpoints import ResumeChoice
from keepstep.core.state.job_state import JobState
from keepstep.core.state.launch import TRANSPARENT
from keepstep.core.types import Generation, OwnSavesSince


def choice_for(state: JobState, snapshot: StoredCheckpoint) -> ResumeChoice | None:
    """Return the choice about `snapshot`, if this start has made one."""
    choice = state.checkpoints.choice
    return choice if choice is not None and choice.name == snapshot.name else None


def own_saves_since(state: JobState, snapshot: StoredCheckpoint | None) -> OwnSavesSince | None:
    """Return which of the script's checkpoints the ranks must look for, before they restore `snapshot`."""
    if snapshot is None or snapshot.mode != TRANSPARENT or choice_for(state, snapshot) is not None:
        return None
    previous = _previous_run(state)
    if _has_left(previous) and not settings(state).apply_changes:
        # The snapshot holds the script's reason to leave, such as its start time. An older checkpoint gets further.
        return "start"
    if previous.ended_by == "stop" and _ended_at(previous, snapshot.name, snapshot.step):
        return "stop"  # whatever the script's handler has saved is of the snapshot's step
    return "snapshot"


def _previous_run(state: JobState) -> TrainingProgress:
    """Return how the previous run ended. That says nothing about a rollback in this one."""
    checkpoints = state.checkpoints
    return TrainingProgress() if checkpoints.started or checkpoints.previous is None else checkpoints.previous


def _has_left(run: TrainingProgress) -> bool:
    return run.state == "finished" or run.ended_by == "exit"


def _ended_at(run: TrainingProgress, name: str, step: int) -> bool:
    return run.state == "ended" and run.checkpoint == name and run.step == step


def own_checkpoint_checked(state: JobState, event: OwnCheckpointChecked) -> str | None:
    """Collect a rank's report. Once the choice is made and recorded, return why all ranks must start again."""
    generation = state.newest
    checks = state.checkpoints.own_checks
    if generation is None or generation.own_saves_since is None or not state.is_member(event.worker):
        return None
    if state.restarting or state.stopping or state.ending:
        return None
    checks[event.worker] = event
    if len(checks) < len(generation.ranks):
        return None
    reports = [checks[worker] for worker in generation.ranks]
    if all(report.outcome == "unaffected" for report in reports):
        return None
    # A rank that could count the updates knows the most.
    loaded = min(
        (report for report in reports if report.outcome == "loaded"),
        key=lambda report: report.updates_ahead is None,
        default=None,
    )
    unusable = next((report for report in reports if report.outcome == "unusable"), None)
    if unusable is not None:
        reason = f"the script's own checkpoint {unusable.path} is incomplete or has NaN weights"
    elif loaded is None:
        reason = "the script does not load its weights from the files that it has saved"
    elif loaded.updates_ahead == 0 and not _may_end_again(state, generation):
        reason = f"the script's own checkpoint {loaded.path} is of the same step"
    else:
        reason = f"the script continues from its own checkpoint {loaded.path}"
        _record(state, generation, loaded)
        state.log(
            f"{reason}, as under torchrun, and not from {generation.checkpoint}. Steps are numbered from 0 again"
        )
        return reason
    _record(state, generation, None)
    state.log(f"{reason}: keeping {generation.checkpoint}", "info" if unusable is None else "warning")
    return reason


def _may_end_again(state: JobState, generation: Generation) -> bool:
    """Return whether the snapshot may hold the script's decision to exit, or to raise an exception."""
    previous = _previous_run(state)
    is_last_step = _ended_at(previous, generation.checkpoint, generation.start_step)
    return _has_left(previous) or (is_last_step and previous.ended_by != "stop")


def _record(state: JobState, generation: Generation, loaded: OwnCheckpointChecked | None) -> None:
    path = None if loaded is None else loaded.path
    updates_ahead = 0 if loaded is None else loaded.updates_ahead or 0
    step = max(0, generation.start_step + updates_ahead)
    state.checkpoints.choice = ResumeChoice(name=generation.checkpoint, own_path=path, step=step)
    state.note_checkpoint("chosen", name=generation.checkpoint, own_path=path, step=step)


def steps_kept(state: JobState, choice: ResumeChoice) -> int:
    """Return how many of the steps before this start are known to be in the script's own checkpoint."""
    previous = state.checkpoints.previous
    if previous is not None and previous.checkpoint is None:
        return 0  # that run began without a snapshot and saved none, so it has numbered its steps differently
    return choice.step
