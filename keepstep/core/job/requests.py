"""Validate and dispatch user requests: migrations, drains, rehearsals and backfill jobs."""

from __future__ import annotations

from keepstep.core.events import (
    BackfillAdded,
    BackfillRemoved,
    DrainRequested,
    MigrationRequested,
    RehearsalRequested,
    UndrainRequested,
)
from keepstep.core.job.retries.rehearsal import rehearsal_requested, why_reject_rehearsal
from keepstep.core.job.scheduling.backfill import backfill_added, backfill_removed, why_reject_backfill
from keepstep.core.job.scheduling.exclusions import undrain_requested, why_reject_undrain
from keepstep.core.job.scheduling.migration import (
    drain_requested,
    migration_requested,
    why_reject_drain,
    why_reject_migration,
)
from keepstep.core.state.job_state import JobState

Request = (
    MigrationRequested
    | DrainRequested
    | UndrainRequested
    | RehearsalRequested
    | BackfillAdded
    | BackfillRemoved
)


def rejection_reason(state: JobState, request: Request) -> str | None:
    """Return why a request would be rejected, or None if it would be accepted."""
    match request:
        case MigrationRequested():
            return why_reject_migration(state, request.rank, request.to)
        case DrainRequested():
            return why_reject_drain(state, request.node)
        case UndrainRequested():
            return why_reject_undrain(state, request.node)
        case RehearsalRequested():
            why = why_reject_rehearsal(state)
            return why and f"cannot rehearse: {why}"
        case BackfillAdded() | BackfillRemoved():
            return why_reject_backfill(state, request)


def handle_request(state: JobState, request: Request, now_s: float) -> None:
    """Execute a request. Each handler validates it again, because the state may have changed."""
    match request:
        case MigrationRequested():
            migration_requested(state, request, now_s)
        case DrainRequested():
            if why_reject_drain(state, request.node) is None:
                state.exclude(request.node, request.reason, manual=True)
            drain_requested(state, request, now_s)
        case UndrainRequested():
            undrain_requested(state, request.node, now_s)
        case RehearsalRequested():
            rehearsal_requested(state, request, now_s)
        case BackfillAdded():
            backfill_added(state, request)
        case BackfillRemoved():
            backfill_removed(state, request)
