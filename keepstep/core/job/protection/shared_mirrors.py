"""Decide which replica sets share one mirror because their GPUs can fail together, and give it up if it is too costly.

A rank that dies during an NVLink transfer can give all its peers a permanent CUDA error. A replica set within one NVLink
domain would then lose every copy of its state. So its first rank, the *owner*, gets a mirror, from which all of them can be
rebuilt. `mirrors.py` assigns its node, and this package's README has the reasons for the rules on cost.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from keepstep.core.job.protection.copies import writer_node
from keepstep.core.job.protection.mirror_locality import (
    MAX_DOUBLINGS,
    MIN_RETRY_INTERVAL_S,
    RETRY_SHARE,
    why_mirrors_stay,
    why_no_rollback,
)
from keepstep.core.overhead import OverheadTimed, format_overhead, overhead_of
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.protection.mirrors import SharingStage

MAX_OVERHEAD = 0.02
LASTING_WINDOWS = 3


def is_in_one_nvlink_domain(state: JobState, replicas: Sequence[int]) -> bool:
    """Return whether a replica set of several ranks runs on GPUs that are, or may be, connected by NVLink."""
    if not state.protection.uses_gpus or len(replicas) < 2:
        return False
    nodes = (state.nodes.get(writer_node(state, rank)) for rank in replicas)
    domains = (None if node is None else node.nvlink_domain for node in nodes)
    first = next(domains)
    return first is not None and all(domain == first for domain in domains)


def spans_nodes(state: JobState, owner: int) -> bool:
    """Return whether the replica set of a shared mirror runs on several nodes, so that it survives a lost host."""
    own = writer_node(state, owner)
    return any(writer_node(state, rank) != own for rank in state.replicas_of(owner))


def belongs_on_own_node(state: JobState, rank: int) -> bool:
    """Return whether a rank owns a shared mirror that need not, or must not, cross the network."""
    sharing = state.mirrors.sharing
    return rank in sharing.owners and (sharing.stage is not SharingStage.KEPT or spans_nodes(state, rank))


# ---- cost ---------------------------------------------------------------------------------------


def overhead_measured(state: JobState, window: OverheadTimed, now_s: float) -> None:
    """Count a window of steps. Once several in a row were costly, make the shared mirrors local, or give them up."""
    sharing = state.mirrors.sharing
    overhead = overhead_of(added_s=window.mirror_s, total_s=window.steps_s)
    if overhead <= MAX_OVERHEAD or not _is_training(state) or not _are_all_mirrors_optional(state):
        sharing.costly_windows = []
        return
    if not sharing.costly_windows:
        sharing.costly_since_s = now_s
    # A background save competes for the CPUs and the bus. A cost that began during one counts once it has outlasted it.
    if any(save.started_s < sharing.costly_since_s for save in state.checkpoints.saves.values()):
        sharing.costly_windows = []
        return
    sharing.costly_windows = [*sharing.costly_windows, window][-LASTING_WINDOWS:]
    if len(sharing.costly_windows) == LASTING_WINDOWS:
        _reduce_cost(state, now_s)


def advance_sharing(state: JobState, now_s: float) -> None:
    """Restore the shared mirrors if the job cannot roll back any more, or if they are due for another try."""
    sharing = state.mirrors.sharing
    sharing.now_s = now_s
    if sharing.stage is SharingStage.KEPT or not _is_training(state):
        return
    why = why_no_rollback(state)
    if why is None and now_s >= sharing.retry_s and not state.checkpoints.saves:
        why = "they may have become cheaper"
    if why is not None:
        sharing.retries += 1
        _enter(state, SharingStage.KEPT)
        state.log(f"the mirrors of replicas that share NVLink are restored, because {why}")


def _is_training(state: JobState) -> bool:
    is_changing = state.incident is not None or state.moves.pending or bool(state.node_health.absent)
    return state.phase is JobPhase.RUNNING and not is_changing


def _are_all_mirrors_optional(state: JobState) -> bool:
    """Return whether the job could do without mirrors. Otherwise each step waits for one anyway."""
    mirrors = state.mirrors
    assigned = mirrors.assigned()
    return bool(assigned) and all(mirrors.by_rank[rank].is_optional for rank in assigned)


def _reduce_cost(state: JobState, now_s: float) -> None:
    sharing = state.mirrors.sharing
    measured = sum(sharing.costly_windows, OverheadTimed())
    overhead = overhead_of(added_s=measured.mirror_s, total_s=measured.steps_s)
    cost = f"the mirrors of replicas that share NVLink add {format_overhead(overhead)} to each step"
    if why := why_mirrors_stay(state):
        if not sharing.has_warned:
            sharing.has_warned = True
            state.log(f"{cost}. They are kept because {why}; --redundancy off gives them up", "warning")
        return
    if state.checkpoints.totals.newest is None:
        state.checkpoints.save_soon(now_s)
        return
    if sharing.stage is SharingStage.KEPT:
        if now_s > sharing.retry_s + _retry_interval_s(state):
            sharing.retries = 0  # they have been cheap for long, so this is a new problem
        sharing.attempt_cost_s = 0.0
    sharing.attempt_cost_s += measured.mirror_s
    sharing.overhead = overhead
    interval_s = _retry_interval_s(state)
    sharing.retry_s = now_s + interval_s
    is_remote = any(node != writer_node(state, rank) for rank, node in state.mirrors.assigned().items())
    if is_remote and sharing.stage is SharingStage.KEPT:
        _enter(state, SharingStage.LOCAL)
        consequence = "They move to their ranks' own nodes, so losing such a host rolls back to a checkpoint"
    else:
        _enter(state, SharingStage.GIVEN_UP)
        consequence = "They are given up, so a failure that spreads over NVLink rolls back to a checkpoint"
    state.log(
        f"{cost}. {consequence}. They are tried again in {interval_s / 60:.0f} min; "
        "--require-protection keeps them",
        "warning",
    )


def _retry_interval_s(state: JobState) -> float:
    sharing = state.mirrors.sharing
    first_s = max(MIN_RETRY_INTERVAL_S, sharing.attempt_cost_s / RETRY_SHARE)
    return first_s * 2.0 ** min(sharing.retries, MAX_DOUBLINGS)


def _enter(state: JobState, stage: SharingStage) -> None:
    mirrors = state.mirrors
    sharing = mirrors.sharing
    sharing.stage = stage
    sharing.costly_windows = []
    mirrors.review.update(sharing.owners)
    # The rule for slow networks must not try the network again for mirrors that this rule has taken over.
    if not mirrors.locality.local.isdisjoint(sharing.owners):
        mirrors.locality.local -= sharing.owners
        state.persist("note", mirrors.locality.note())
    state.persist("note", sharing.note())


# ---- status -------------------------------------------------------------------------------------


def sharing_status(state: JobState) -> dict[str, Any] | None:
    """Return as JSON data whether a failure of a whole NVLink domain is covered, or None if no replica set is in one."""
    mirrors = state.mirrors
    sharing = mirrors.sharing
    if not sharing.owners:
        return None
    exposed = [
        owner
        for owner in sharing.owners
        if (mirror := mirrors.by_rank.get(owner)) is None
        or not mirror.covered_on
        or mirror.covered_on in state.node_health.suspected
    ]
    is_reduced = sharing.stage is not SharingStage.KEPT
    return {
        "replica_sets": len(sharing.owners),
        "exposed_ranks": sorted(rank for owner in exposed for rank in (owner, *state.replicas_of(owner))),
        "stage": sharing.stage.value,
        "overhead": sharing.overhead if is_reduced else None,
        "retry_in_s": max(round(sharing.retry_s - sharing.now_s), 0) if is_reduced else None,
    }
