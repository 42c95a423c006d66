"""Decide what a rank of transparent mode does in a recovery: restart, stash, wait, serve, receive or replay.

The recovery thread (`transparent/recovery.py`) gathers the facts and executes the actions. The model check
(`tests/model/`) calls the same rules for restarts and stashes, and breaks each condition in turn. The order is:

1. Before it connects: `replaced_ranks`, `before_vote`, and after a stash `after_early_stash`.
2. With the recovery plan: `after_vote`.
3. With the replay plan: `after_agreement`, and before a replay `state_to_serve`.

A fact that takes a lock is passed as a function, which is called only if the decision depends on it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass

from keepstep.core.ranks import changed_ranks
from keepstep.core.types import Course, Generation, RecoveryPlan
from keepstep.core.worker.events import RebuildState, ReceiveState, ServeState
from keepstep.core.worker.replay_plan import ReplayPlan

_CANNOT_REPLAY = "it cannot replay the collectives that the replacement needs"


@dataclass(frozen=True, slots=True, kw_only=True)
class KeepState:
    """Make the rank's tensors outlive its worker, with a stash if `must_stash` says so."""

    replica_stays: bool


@dataclass(frozen=True, slots=True)
class Restart:
    """Execute `keep_state`, if any, and exit. A successor on the same slot restores the rank's snapshot."""

    reason: str
    keep_state: KeepState | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AgreeOnReplay:
    """Exchange the states of the logs with the other ranks, as empty unless the rank `keeps_log`."""

    keeps_log: bool


@dataclass(frozen=True, slots=True)
class AwaitRestarts:
    """Do nothing more in this generation. The exits of other ranks lead to the next one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay:
    """Abort the old communicators, serve, execute `get_state`, if any, and replay the log."""

    get_state: ReceiveState | RebuildState | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RankAfterVote:
    """A worker that runs a rank in `generation`, whose recovery plan is no rollback.

    Attributes:
        sources: The members that hold its shard at the plan's step.
        is_replacement: It has yet to get its state.
        is_stale: It has been a donor in the middle of its step segment.
    """

    worker: int
    generation: Generation
    recovery_plan: RecoveryPlan
    sources: tuple[int, ...]
    is_replacement: bool
    is_stale: bool

    @property
    def rank(self) -> int:
        return self.generation.ranks.index(self.worker)

    @property
    def course(self) -> Course:
        return self.recovery_plan.courses[self.worker]

    @property
    def receives(self) -> bool:
        return self.course in (Course.RECEIVE, Course.REBUILD)


# ---- before the vote ----------------------------------------------------------------------------


def replaced_ranks(
    generation: Generation,
    settled: Generation | None,
    *,
    has_gradients: bool,
    needs_mirror: bool,
    is_stale: bool,
) -> set[int]:
    """Return the ranks whose warm-up this rank may use for its own restart. It is empty if it must vote first.

    Args:
        settled: The last generation in which the worker could train.
        has_gradients: It has entered the commit barrier.
        needs_mirror: Its state is missing or may be old.
        is_stale: See `RankAfterVote`.
    """
    # A replacement has no log yet. A migration's target has already warmed up, and its donor must serve it.
    if settled is None or generation.donors:
        return set()
    # Another rank may have passed the barrier, and the plan then needs these gradients.
    if has_gradients:
        return set()
    # Only the vote can tell whether the state of a former donor is worth keeping.
    if needs_mirror or is_stale:
        return set()
    changed = changed_ranks(settled.ranks, generation.ranks)
    # A donor that gets its rank back needs no warm-up.
    return {rank for rank in changed if generation.ranks[rank] not in settled.donors}


def before_vote(
    replaced: Set[int], *, must_restart: Callable[[Set[int]], bool], snapshot_has_sets: Callable[[], bool]
) -> KeepState | None:
    """Prepare to restart while the replacements warm up, if the vote could only lead to the same restart.

    Args:
        replaced: The result of `replaced_ranks`.
        must_restart: Whether the rank's log cannot serve new workers of the given ranks.
        snapshot_has_sets: Whether its last committed snapshot holds the replica sets.
    """
    if not replaced or not must_restart(replaced):
        return None
    # New workers find a replica's stash by the sets. Until snapshots hold them, they learn them from survivors.
    if not snapshot_has_sets():
        return None
    # The replicas decide on their own, so all of them may restart.
    return KeepState(replica_stays=False)


def after_early_stash(*, is_stored: bool) -> Restart | None:
    """Restart before the vote only if an agent holds the tensors, because they may be the last copy.

    An agent admits one writer. If that is a replica, its exit brings another generation, and another attempt.
    """
    return Restart(f"{_CANNOT_REPLAY}, so it does not wait for the warm-up") if is_stored else None


# ---- after the vote -----------------------------------------------------------------------------


def after_vote(own: RankAfterVote) -> Restart | AgreeOnReplay:
    """Restart a worker that cannot continue its step segment, whatever the logs hold."""
    # Only a worker that is still in its warm-up can restore a snapshot.
    if own.receives and not own.is_replacement:
        return Restart("its state is older than that of the other ranks")
    # The ranks may have recomputed results that a stale worker's script has already seen.
    if own.course is Course.KEEP and own.is_stale:
        reason = "the other ranks have continued its step with a migration target"
        return Restart(reason, _keep_state(own, restart={own.rank}))
    # A rank that rolls has dropped its log, and must not become the holder of its entries.
    return AgreeOnReplay(keeps_log=own.course is Course.KEEP)


def after_agreement(own: RankAfterVote, plan: ReplayPlan) -> Restart | AwaitRestarts | Replay:
    """Replay only if every rank can."""
    if own.rank in plan.restart:
        return Restart(_CANNOT_REPLAY, None if own.receives else _keep_state(own, plan.restart))
    # An abort would give invalid results to the script of a rank that has yet to exit.
    if plan.restart:
        return AwaitRestarts()
    if not own.receives:
        return Replay(get_state=None)
    if own.course is Course.REBUILD:
        return Replay(get_state=RebuildState(recovery_plan=own.recovery_plan))
    return Replay(get_state=ReceiveState(sources=own.sources, recovery_plan=own.recovery_plan))


def state_to_serve(
    own: RankAfterVote, requested: ServeState | None, shared_tensors: Callable[[], Sequence[str]]
) -> ServeState | None:
    """Serve the replicas as the state machine has `requested`, or else any rank that rebuilds.

    A mirror leaves out the `shared_tensors` that its rank shares with a peer, so a rebuild may have to read them here.
    """
    if requested is not None or own.receives:
        return requested
    if Course.REBUILD in own.recovery_plan.courses.values() and shared_tensors():
        return ServeState(targets=(), recovery_plan=own.recovery_plan)
    return None


# ---- stashes ------------------------------------------------------------------------------------


def must_stash(action: KeepState, *, has_state: bool, is_mirrored: bool) -> bool:
    """Return whether an agent must hold the rank's tensors. The caller writes only what none holds yet.

    A replica that stays is enough, except for a mirrored rank, which may have tensors that its replicas lack.
    """
    return has_state and (is_mirrored or not action.replica_stays)


def _keep_state(own: RankAfterVote, restart: Set[int]) -> KeepState:
    """Count on a replica only if it runs a rank that is not in `restart`. A donor is about to leave."""
    generation = own.generation
    holders = (generation.rank_of(worker) for worker in own.sources if worker in generation.ranks)
    return KeepState(replica_stays=any(rank not in restart for rank in holders))
