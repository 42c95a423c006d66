"""Rules that fit the save before a stop into the scheduler's notice.

A signal does not say when SIGKILL follows, so they assume 30 s, the default of Slurm and of Kubernetes. The job stops
waiting for its step, and then for the ranks that do not answer. It does either only if every rank can still be saved,
because the notice may be longer.
"""

from __future__ import annotations

from collections.abc import Collection

from keepstep.core.job.protection.copies import has_state, live_holders, mirror_nodes
from keepstep.core.job.protection.self_checks import why_unrecoverable
from keepstep.core.state.job_state import JobState
from keepstep.core.text import name_ranks

AWAITED_STEPS = 3  # the request may just miss one commit barrier, and steps vary
MIN_STEP_WAIT_S = 5.0
MAX_STEP_WAIT_S = 15.0  # including the save's usual duration, which leaves half of the notice for the rest
OFFER_WAIT_S = 5.0  # since the newest offer, so that a large job's ranks may answer one after another
RECHECK_S = 1.0
# Each survivor writes its parts one after another. If far more ranks are silent, they are more likely slow than hung.
MAX_SILENT_PER_OFFER = 8


def step_wait_s(state: JobState) -> float:
    """Return how long a stop waits for the ranks to reach their next commit."""
    save_s = float((state.checkpoints.totals.newest or {}).get("seconds", 0.0))
    wanted_s = AWAITED_STEPS * state.moves.step_timer.step_s
    return max(MIN_STEP_WAIT_S, min(wanted_s, MAX_STEP_WAIT_S - save_s))


def why_step_is_needed(state: JobState) -> str | None:
    """Return why an emergency save could not take the place of the running step's save, or None."""
    if not state.progress.setup_over:
        return "the first steps are not protected yet"
    if state.node_health.absent:
        return "some nodes have yet to rejoin the controller"
    if why := why_unrecoverable(state, list(state.member_ranks)):
        return f"protection is off ({why})"
    if not any(has_state(state, number) for number in state.member_ranks):
        return "no rank has received its state yet"
    for rank in range(state.config.world_size):
        if not (any(live_holders(state, rank)) or mirror_nodes(state, rank)):
            return f"rank {rank} has neither a live replica nor a mirror"
    return None


def why_silent_ranks_are_needed(state: JobState, offering: Collection[int], silent_count: int) -> str | None:
    """Return why the `offering` workers should not write the parts of all other ranks, or None."""
    assert state.newest is not None
    # After a migration's switch, its source may be a step behind, and is about to be retired.
    outdated = {} if state.moves.pending else state.newest.donors
    ranks = {state.member_ranks[number] for number in offering if number not in outdated}
    if silent_count > MAX_SILENT_PER_OFFER * len(ranks):
        return "too few ranks have answered"
    shards = state.protection.shards
    held = {shards[rank] for rank in ranks if rank in shards}
    lacking = [
        rank
        for rank in range(state.config.world_size)
        if rank not in ranks and shards.get(rank) not in held and not mirror_nodes(state, rank)
    ]
    return f"there is no other copy of {name_ranks(lacking)}" if lacking else None
