"""Validate and dispatch user requests: migrations, drains and backfill jobs."""

from __future__ import annotations

from keepstep.core.events import (
    BackfillAdded,
    BackfillRemoved,
    DrainRequested,
    MigrationRequested,
    UndrainRequested,
)
from keepstep.core.scheduling.backfill import fill_added, fill_refusal, fill_removed
from keepstep.core.scheduling.migration import (
    drain_refusal,
    drain_requested,
    move_refusal,
    move_requested,
    undrain_refusal,
    undrain_requested,
)
from keepstep.core.state.job_state import JobState

Request = MigrationRequested | DrainRequested | UndrainRequested | BackfillAdded | BackfillRemoved


def refusal_of(state: JobState, request: Request) -> str | None:
    """Return why a request would be rejected, or None if it would be accepted."""
    match request:
        case MigrationRequested():
            return move_refusal(state, request.rank, request.to)
        case DrainRequested():
            return drain_refusal(state, request.node)
        case UndrainRequested():
            return undrain_refusal(state, request.node)
        case BackfillAdded() | BackfillRemoved():
            return fill_refusal(state, request)


def take_request(state: JobState, request: Request, now_s: float) -> None:
    """Execute a request. Each handler validates it again, because the state may have changed."""
    match request:
        case MigrationRequested():
            move_requested(state, request, now_s)
        case DrainRequested():
            drain_requested(state, request, now_s)
        case UndrainRequested():
            undrain_requested(state, request, now_s)
        case BackfillAdded():
            fill_added(state, request)
        case BackfillRemoved():
            fill_removed(state, request, now_s)
