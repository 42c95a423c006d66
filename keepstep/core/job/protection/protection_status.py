"""Keep workers informed of whether any rank's failure would be repaired, for `run.is_protected`."""

from __future__ import annotations

from collections import Counter

from keepstep.core.actions import SetProtected
from keepstep.core.job.protection.mirrors import decision_pending
from keepstep.core.job.protection.restart_budget import may_start_worker
from keepstep.core.job.protection.self_checks import Protection, protection
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase

NO_COPY = "the state has no replica on another rank, and no mirror covers it (see `keepstep replicas`)"


def publish_protection(state: JobState) -> None:
    """Notify every node when the status changes. Workers assume protection until told otherwise."""
    if state.phase.is_past_training:
        return
    protected = state.lifecycle.restarting or _is_protected(state)
    if protected != (state.protection.announced is not False):
        state.protection.announced = protected
        state.actions.append(SetProtected(protected=protected))


def _is_protected(state: JobState) -> bool:
    if state.protection.divergence:
        return False
    if any(
        failing and worker in state.member_ranks for worker, failing in state.protection.self_checks.items()
    ):
        return False
    return every_shard_has_copy(state, complete=True) and can_get_replacement(state)


def every_shard_has_copy(state: JobState, *, complete: bool) -> bool:
    """Return whether each rank has a replica or a mirror, which must cover it if `complete`.

    It is True until all ranks have described their state. This runs after every event, so it does not scan them.
    """
    protection = state.protection
    mirrors = state.mirrors
    if len(protection.shards) < state.config.world_size:
        protection.unreplicated = None
        return True
    if protection.unreplicated is None:
        copies = Counter(protection.shards.values())
        protection.unreplicated = frozenset(
            rank for rank, shard in protection.shards.items() if copies[shard] == 1
        )
    if not protection.unreplicated or decision_pending(state):
        return True
    if not mirrors.assigned():
        return False
    if complete:
        return protection.unreplicated.isdisjoint(mirrors.uncovered)
    return (
        len(mirrors.assigned()) == len(mirrors.by_rank)
        or protection.unreplicated <= mirrors.assigned().keys()
    )


def reported_protection(state: JobState) -> Protection:
    """Return the status that users see, which is on only while every shard has a copy.

    A transparent rank checks its own copies. A model-aware one does not, and leaves a failure to the vote.
    """
    status = protection(state)
    if status.on and (reason := state.protection.no_commit_reason):
        return Protection(on=False, reason=reason)
    if not status.on or state.transparent or state.phase is not JobPhase.RUNNING:
        return status
    if every_shard_has_copy(state, complete=True):
        return status
    covered = state.mirrors.assigned().keys() - state.mirrors.uncovered
    ranks = sorted(rank for rank in state.protection.unreplicated or () if rank not in covered)
    return Protection(on=False, reason=NO_COPY, ranks=tuple(ranks), tries_recovery=True)


def can_get_replacement(state: JobState) -> bool:
    """Return whether a failed rank would get a spare or a new worker."""
    config = state.config
    return config.spares > 0 or may_start_worker(state) or state.members.active_count() > config.world_size
