"""`--require-protection`: end a job that is not protected. `JobState.end` covers one that never was."""

from __future__ import annotations

from keepstep.core.job.protection.protection_status import can_get_replacement, every_shard_has_copy
from keepstep.core.job.protection.self_checks import protection
from keepstep.core.state.job_state import JobState

PROTECTION_REQUIRED = "--require-protection is set, and the job is not protected: "


def why_required_protection_fails(state: JobState, now_s: float) -> str | None:
    """Return why the job must end, if protection is required and a failure would not be repaired."""
    if not state.config.require_protection or state.phase.is_exiting or state.checkpoints.last:
        state.protection.required_by_s = None
        return None
    if state.progress.setup_over or not state.members.active_count():
        state.protection.required_by_s = None
    elif state.protection.required_by_s is None:
        state.protection.required_by_s = now_s + state.config.setup_timeout_s
    else:  # a resume may read its data for longer
        extended_s = state.rereadings.rank_progress_s + state.config.setup_timeout_s
        state.protection.required_by_s = max(state.protection.required_by_s, extended_s)
    if why := _why_unprotected(state, now_s):
        return PROTECTION_REQUIRED + why
    return None


def _why_unprotected(state: JobState, now_s: float) -> str | None:
    launch, found = state.members.launch, protection(state)
    if state.protection.required_by_s is not None and now_s >= state.protection.required_by_s:
        waited = f"within {state.config.setup_timeout_s:.0f} s (--timeouts setup=DURATION)"
        return f"{found.reason or 'no protected step was committed'} {waited}"
    if state.lifecycle.restarting:
        return launch.obstacle or None
    if not found.on:
        return found.reason
    if not every_shard_has_copy(state, complete=False):  # a mirror that is being rebuilt does not end the job
        return "some rank's state has no replica on another rank, and no mirror"
    if state.incident is None and not state.lifecycle.finishing and not can_get_replacement(state):
        return "there is no spare, and the restart limit is reached"
    return None
