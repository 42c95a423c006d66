"""Report how a job differs from the one that saved its checkpoint: once for all ranks, after all have loaded it."""

from __future__ import annotations

from keepstep.core.checkpoints.types import CHANGES_FLAG, MAX_CHANGES
from keepstep.core.events import CheckpointRestored
from keepstep.core.job.checkpointing.directory import settings
from keepstep.core.state.job_state import JobState
from keepstep.core.types import Generation


def collect_changes(state: JobState, event: CheckpointRestored) -> None:
    """Add one rank's changes. A list keeps one more than is shown, to tell that it is incomplete."""
    checkpoints = state.checkpoints
    for known, reported in ((checkpoints.applied, event.applied), (checkpoints.ignored, event.ignored)):
        known[:] = list(dict.fromkeys([*known, *reported]))[: MAX_CHANGES + 1]


def report_changes(state: JobState, generation: Generation) -> None:
    """Record and print the collected changes, unless a rollback has only met the same ones again."""
    checkpoints, step = state.checkpoints, generation.start_step
    totals = checkpoints.totals
    repeated = totals.changed is not None and totals.changed["name"] == generation.checkpoint
    if _is_new(checkpoints.applied, totals.changed["changes"] if totals.changed and repeated else []):
        heading = f"from step {step} on, this is no longer the same run: {CHANGES_FLAG} has applied changes"
        _report(state, generation, "changed", checkpoints.applied, heading)
    if _is_new(checkpoints.ignored, totals.ignored["changes"] if totals.ignored else []):
        advice = f"To apply them, start the job with {CHANGES_FLAG}"
        if settings(state).applies_changes_to(generation.checkpoint):
            advice = f"{CHANGES_FLAG} cannot apply them"
        elif settings(state).apply_changes:
            advice = f"{CHANGES_FLAG} applies them when the job next starts, but not in a rollback"
        heading = f"the values in the checkpoint stay in effect, despite the following changes. {advice}"
        _report(state, generation, "ignored", checkpoints.ignored, heading)


def _is_new(changes: list[str], reported: list[str]) -> bool:
    return not set(changes) <= set(reported)


def _report(state: JobState, generation: Generation, event: str, changes: list[str], heading: str) -> None:
    shown, truncated = changes[:MAX_CHANGES], len(changes) > MAX_CHANGES
    state.note_checkpoint(
        event, name=generation.checkpoint, step=generation.start_step, changes=shown, truncated=truncated
    )
    state.log(heading, "warning")
    for change in shown:
        state.log(f"  {change}", "warning")
    if truncated:
        state.log(f"  these are the first {MAX_CHANGES}: `keepstep logs` shows all changes", "warning")
