"""Repeat a step on all ranks, for `--on-nan retry` and for a rehearsal.

The commit barrier tells all ranks not to commit the step. Each leaves its committed tensors with an agent, reports, and
waits. Once all have reported, all are killed and restart in place, so no collective's result survives in a log.
"""

from __future__ import annotations

from collections.abc import Mapping

from keepstep.core.events import StepRejected
from keepstep.core.job.protection.self_checks import why_unrecoverable
from keepstep.core.job.restarts_in_place import kill_to_restart
from keepstep.core.job.scheduling.migration import retire_donors
from keepstep.core.state.job_state import JobState
from keepstep.core.text import name_ranks


def why_not_repeatable(state: JobState, reports: Mapping[int, StepRejected]) -> str | None:
    """Return why killing the ranks would lose committed steps, or None. `reports` is by rank."""
    if why := why_unrecoverable(state, state.generations[-1].ranks) or state.verification.why_unrestorable():
        return f"protection is off ({why})"
    if not (state.progress.setup_over and all(report.is_agreed for report in reports.values())):
        return "the job is not protected at this step"
    for rank, report in reports.items():
        if report.unrepeatable_reason:
            return f"rank {rank}: {report.unrepeatable_reason}"
    shards = state.protection.shards
    mirrored = state.mirrors.assigned()
    # An agent admits one stash for all replicas. A mirrored rank may have tensors that its replicas lack.
    stashed = {shards[rank] for rank in shards if reports[rank].is_stored and rank not in mirrored}
    missing = sorted(
        rank
        for rank, report in reports.items()
        if not report.is_stored and (rank in mirrored or shards.get(rank) not in stashed)
    )
    return f"no agent holds the tensors of {name_ranks(missing)} for a restart" if missing else None


def repeat_step(state: JobState, step: int, now_s: float) -> None:
    """Persist the open incident, and restart all ranks in place."""
    assert state.incident is not None
    state.incident.steps_recomputed = max(state.incident.steps_recomputed, 1)
    state.persist("incident_phase", state.incident.body())
    retire_donors(state)  # or they would get their ranks back
    for number in state.generations[-1].ranks:
        kill_to_restart(state, state.members.workers[number], f"repeats step {step}", now_s)
