"""Decide what a rank of transparent mode does in a recovery: restart, stash, wait, serve, receive or replay.

The recovery thread (`transparent/takeover/recovery.py`) gathers the facts and executes the actions. The model check
(`tests/model/`) calls the same rules for restarts and stashes, and breaks each condition in turn. The order is:

1. While the replacements warm up: `replaced_ranks` and `wants_early_restart`. The survivors then exchange reports,
   and call `before_vote`, and after a stash `after_early_stash`.
2. With the recovery plan: `after_vote`.
3. With the replay plan: `after_agreement`, and before a replay `state_to_serve`.

A migration's target calls `after_assignment` during its warm-up. `nccl_abort.py` has the rules for a blocked GPU.

A fact that takes a lock or a lookup is passed as a function, which is called only if the decision depends on it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass

from keepstep.core.ranks import changed_ranks
from keepstep.core.types import Course, Generation, RecoveryPlan
from keepstep.core.worker.events import RebuildState, ReceiveState, ServeState
from keepstep.core.worker.replay_plan import ReplayPlan
from keepstep.exit_codes import EXIT_RESTART_IN_PLACE

REPORT_ROUNDS = 2  # the second shows whether all survivors have caught up
_CANNOT_REPLAY = "it cannot replay the collectives that the replacement needs"


@dataclass(frozen=True, slots=True, kw_only=True)
class KeepState:
    """Make the rank's tensors outlive its worker, with a stash if `must_stash` says so."""

    replica_stays: bool


@dataclass(frozen=True, slots=True)
class Restart:
    """Execute `keep_state`, if any, and exit. A successor on the same slot restores the rank's snapshot.

    Only `core` creates one, and a worker has no other source for its `exit_status`.
    """

    reason: str
    keep_state: KeepState | None = None

    @property
    def exit_status(self) -> int:
        return EXIT_RESTART_IN_PLACE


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
class SurvivorReport:
    """The position of a survivor whose log is frozen. It cannot enter or pass a commit barrier before the vote.

    Attributes:
        lineage: The digest of its state.
        next_lineage: That after its update, if it has entered the commit barrier.
        wants_restart: The result of `wants_early_restart`.
        saw_lost_rank_behind: It has found `lineage`, but not `next_lineage`, in the mirror of a replaced rank.
    """

    lineage: str
    next_lineage: str | None
    wants_restart: bool
    saw_lost_rank_behind: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportAgain:
    """Exchange reports once more. If the rank `rolls`, it first applies its update and drops its log."""

    rolls: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RankAfterVote:
    """A worker that runs a rank in `generation`, whose recovery plan is no rollback.

    Attributes:
        sources: The members that hold its shard at the plan's step.
        is_replacement: It has yet to get its state.
        is_stale: It has been a donor in the middle of its step segment. A roll ends that segment.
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


def after_assignment(*, assigned_rank: int, warmed_up_rank: int) -> Restart | None:
    """Restart a migration's target that is needed for another rank than the one that it has prepared for."""
    # The script's setup has built that rank's process groups and shards, which no snapshot replaces.
    if assigned_rank != warmed_up_rank:
        return Restart(
            f"it is needed for rank {assigned_rank}, but has run the script as rank {warmed_up_rank}"
        )
    return None


def replaced_ranks(generation: Generation, settled: Generation, *, needs_mirror: bool) -> set[int]:
    """Return the ranks whose warm-up the survivors may use for their restarts. It is empty if they must vote first.

    Args:
        settled: The last generation in which the worker could train.
        needs_mirror: Its state may be old, because it has been a donor.
    """
    # A migration's target has already warmed up, and its donor must serve it.
    if generation.donors:
        return set()
    # Only the vote can tell whether the state of a former donor is worth keeping.
    if needs_mirror:
        return set()
    changed = changed_ranks(settled.ranks, generation.ranks)
    # A donor that gets its rank back needs no warm-up.
    return {rank for rank in changed if generation.ranks[rank] not in settled.donors}


def wants_early_restart(*, must_restart: bool, snapshot_has_sets: Callable[[], bool]) -> bool:
    """Return whether the rank should restart while the replacements warm up, unless it rolls.

    Args:
        must_restart: Its log cannot serve new workers of the replaced ranks.
        snapshot_has_sets: Whether its last committed snapshot holds the replica sets.
    """
    # New workers find a replica's stash by the sets. Until snapshots hold them, they learn them from survivors.
    return must_restart and snapshot_has_sets()


def before_vote(
    own: SurvivorReport,
    reports: Sequence[SurvivorReport],
    *,
    job_has_mirrors: bool,
    mirror_has_gradients: Callable[[], bool],
) -> ReportAgain | KeepState | None:
    """Prepare to restart once all survivors are at the same step, because a stash holds only one.

    Args:
        reports: Those of all survivors, including `own`. Equal ones may be listed only once.
        mirror_has_gradients: Whether the rank's own mirror reaches its `next_lineage`.
    """
    if not any(report.wants_restart for report in reports):
        return None
    lineages = {report.lineage for report in reports}
    if len(lineages) > 1:
        # A survivor that has applied this rank's pending update has passed the barrier, so all ranks had entered it.
        return ReportAgain(rolls=own.next_lineage in lineages)
    if not own.wants_restart:
        return None
    # A lost rank may have passed the barrier alone. Its mirror then drops the survivors' step, so they must follow it.
    if job_has_mirrors and _may_have_passed_barrier(reports) and not mirror_has_gradients():
        return None
    # The replicas decide on their own, so all of them may restart.
    return KeepState(replica_stays=False)


def _may_have_passed_barrier(reports: Sequence[SurvivorReport]) -> bool:
    """Return False if some rank has not entered the barrier. A rank logs its gradients before it does."""
    return all(report.next_lineage is not None and not report.saw_lost_rank_behind for report in reports)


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
    if own.is_stale:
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


def must_stash(action: KeepState, *, is_mirrored: bool) -> bool:
    """Return whether an agent must hold the rank's tensors. The caller writes only what none holds yet.

    A replica that stays is enough, except for a mirrored rank, which may have tensors that its replicas lack.
    """
    return is_mirrored or not action.replica_stays


def _keep_state(own: RankAfterVote, restart: Set[int]) -> KeepState:
    """Count on a replica only if it runs a rank that is not in `restart`. A donor is about to leave."""
    generation = own.generation
    holders = (generation.rank_of(worker) for worker in own.sources if worker in generation.ranks)
    return KeepState(replica_stays=any(rank not in restart for rank in holders))
