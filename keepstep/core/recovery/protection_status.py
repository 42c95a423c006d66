"""Keep workers informed of whether any rank's failure would be repaired, for `run.is_protected`."""

from __future__ import annotations

from collections import Counter

from keepstep.core.actions import SetProtected
from keepstep.core.recovery.restart_budget import may_start_worker
from keepstep.core.state.job_state import JobState


def publish_protection(state: JobState) -> None:
    """Notify every node when the status changes. Workers assume protection until told otherwise."""
    if state.over is not None or state.finishing or state.ending or state.stopping:
        return
    protected = state.restarting or _is_protected(state)
    if protected != (state.telling.protected is not False):
        state.telling.protected = protected
        state.actions.append(SetProtected(protected=protected))


def _is_protected(state: JobState) -> bool:
    if state.twins_differ:
        return False
    if any(failing and worker in state.places for worker, failing in state.self_checks.items()):
        return False
    return _every_shard_has_replica(state) and _can_get_replacement(state)


def _every_shard_has_replica(state: JobState) -> bool:
    """Return True until all ranks have described their state. Cached, because this runs after every event."""
    telling = state.telling
    if len(state.shards) < state.config.world_size:
        telling.replicated = None
        return True
    if telling.replicated is None:
        telling.replicated = min(Counter(state.shards.values()).values()) > 1
    return telling.replicated


def _can_get_replacement(state: JobState) -> bool:
    config = state.config
    return config.spares > 0 or may_start_worker(state) or state.members.useful_count() > config.world_size
