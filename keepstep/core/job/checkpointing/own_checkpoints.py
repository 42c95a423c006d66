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
from keepstep.core.launch import TRANSPARENT
from keepstep.core.state.checkpoints import EarlyExit, ResumeChoice
from keepstep.core.state.job_state import JobState
from keepstep.core.types import Generation, OwnSavesSince


def choice_for(state: JobState, snapshot: StoredCheckpoint) -> ResumeChoice | None:
    """Return the choice about `snapshot`, if this start has made one."""
    choice = state.checkpoints.choice
    return choice if choice is not None and choice.name == snapshot.name else None


def own_saves_since(state: JobState, snapshot: StoredCheckpoint | None) -> OwnSavesSince | None:
    """Return which of the script's checkpoints the ranks must look for, before they restore `snapshot`."""
    if snapshot is None or snapshot.mode != TRANSPARENT or choice_for(state, snapshot) is not None:
        return None
    if state.checkpoints.early_exit is not None:
        return "resume"
    previous = _previous_run(state)
    if _has_left(previous) and not settings(state).apply_changes:
        # The snapshot holds the script's reason to leave, such as its start time. An older checkpoint gets further.
        return "start"
    if previous.ended_by == "stop" and _ended_at(previous, snapshot.name, snapshot.step):
        return "stop"  # whatever the script's handler has saved is of the snapshot's step
    return "snapshot"


def expected_step(state: JobState, generation: Generation) -> int:
    """Return a step that the script reaches, going by the previous run, unless its old start time makes it leave."""
    previous = _previous_run(state)
    if not state.transparent or not generation.checkpoint or settings(state).apply_changes:
        return 0
    if _has_left(previous) or previous.checkpoint is None:
        return 0
    if previous.ended_by == "stop" and _ended_at(previous, generation.checkpoint, generation.start_step):
        return previous.step + 1
    return previous.step  # that run may have been in the code after training


def end_as_asked(state: JobState, early_exit: EarlyExit, now_s: float) -> None:
    """End a job whose script has left early, and does not continue from a checkpoint of its own."""
    state.finish.script_left(early_exit.step)
    state.end(early_exit.exit_code, early_exit.reason, now_s, by=early_exit.by)


def _previous_run(state: JobState) -> TrainingProgress:
    """Return how the previous run ended. That says nothing about a rollback in this one."""
    checkpoints = state.checkpoints
    return TrainingProgress() if checkpoints.started or checkpoints.previous is None else checkpoints.previous


def _has_left(run: TrainingProgress) -> bool:
    return run.state == "finished" or run.ended_by == "exit"


def _ended_at(run: TrainingProgress, name: str, step: int) -> bool:
    return run.state == "ended" and run.checkpoint == name and run.step == step


def own_checkpoint_checked(state: JobState, event: OwnCheckpointChecked, now_s: float) -> str | None:
    """Collect a rank's report. Once the choice is made and recorded, return why all ranks must start again."""
    generation = state.newest
    checks = state.checkpoints.own_checks
    if generation is None or generation.own_saves_since is None or not state.is_member(event.worker):
        return None
    if state.lifecycle.restarting or state.phase.is_exiting:
        return None
    if checks.get(event.worker) == event:  # its agent has reconnected
        return None
    checks[event.worker] = event
    if len(checks) < len(generation.ranks):
        return None
    reports = [checks[worker] for worker in generation.ranks]
    if all(report.outcome == "unaffected" for report in reports):
        _warn_of_unused_file(state, generation, reports)
        return None
    # A rank that could count the updates knows the most.
    loaded = min(
        (report for report in reports if report.outcome == "loaded"),
        key=lambda report: report.updates_ahead is None,
        default=None,
    )
    unusable = next((report for report in reports if report.outcome == "unusable"), None)
    early_exit = state.checkpoints.early_exit
    if early_exit is not None and (loaded is None or unusable is not None):
        end_as_asked(state, early_exit, now_s)
        return None
    if unusable is not None:
        reason = f"the script's own checkpoint {unusable.path} is incomplete or has NaN weights"
    elif loaded is None:
        reason = "the script does not load its weights from the files that it has saved"
        _warn_of_unused_file(state, generation, reports)
    elif loaded.updates_ahead == 0 and early_exit is None and not _may_end_again(state, generation):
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


def _warn_of_unused_file(
    state: JobState, generation: Generation, reports: list[OwnCheckpointChecked]
) -> None:
    """A script may copy its weights by hand, which no rank can tell from merely reading the file."""
    path = next((report.path for report in reports if report.path is not None), None)
    if path is not None:
        state.log(
            f"the script opens its own checkpoint {path}, but calls no load_state_dict(). The job resumes "
            f"from {generation.checkpoint}, and may overwrite that file with an older state. To continue from "
            "the file, stop the job and choose another --checkpoint-dir",
            "warning",
        )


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
